//! Says in plain words why a request has failed, and whether another attempt may succeed.
//!
//! No text has the query of a request or the whole body of an answer: both may hold a token.

use bytes::Bytes;
use d3b::{ApiError, Code};
use ureq::http::{Response, request};

const KEY_HINT: &str = "check the credentials file, or AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";
const ENDPOINT_HINT: &str = "check the endpoint (AWS_ENDPOINT_URL): its host, its port, and http or https";

/// The text of the first XML element with this name, as one short line.
fn element(xml: &str, name: &str) -> Option<String> {
    let text = xml.split_once(&format!("<{name}>"))?.1.split_once('<')?.0.replace("&#39;", "'").replace("&apos;", "'");
    Some(text.chars().filter(|it| !it.is_control()).take(300).collect())
}

fn server(request: &request::Parts) -> &str {
    request.uri.authority().map_or("the server", |it| it.as_str())
}

/// `None` if the answer is a success.
pub(super) fn in_answer(request: &request::Parts, answer: &Response<Bytes>) -> Option<(ApiError, bool)> {
    let status = answer.status();
    let body = String::from_utf8_lossy(&answer.body()[..answer.body().len().min(4096)]);
    // A web page must not count as an empty folder.
    let is_listing = request.uri.query().is_some_and(|query| query.contains("list-type="));
    if status.is_success() && (!is_listing || body.contains("ListBucket") || body.contains("ListObjects")) {
        return None;
    }
    let [code, message] = ["Code", "Message"].map(|name| element(&body, name).unwrap_or_default());
    let region = answer.headers().get("x-amz-bucket-region").and_then(|it| it.to_str().ok().map(str::to_owned));
    let region = region.or_else(|| element(&body, "Region")).unwrap_or_else(|| "that of the bucket".to_owned());
    let region_hint = format!("set the region (AWS_REGION) to {region}");
    let words = format!("{code} {message}").to_lowercase();
    let says = |any: &[&str]| any.iter().any(|word| words.contains(word));
    let mut may_pass = false;
    // The servers differ in their codes; tests/compat/s3 tries them.
    let (cause, hint) = match status.as_u16() {
        404 if code == "NoSuchKey" && is_listing => {
            ("the store looks for an object instead", "the path of the endpoint must not name the bucket")
        }
        404 if code == "NoSuchKey" => return Some((ApiError::new(Code::NotFound, "there is no such object"), false)),
        _ if code == "NoSuchBucket" => ("the bucket does not exist", "create it, or correct the URL"),
        _ if says(&["skewed", "the request time", "date is too"]) => {
            ("the clocks of this machine and of the store differ", "set both with NTP")
        }
        _ if says(&["invalidaccesskeyid", "no such key"]) => ("the store does not know the access key", KEY_HINT),
        _ if says(&["signaturedoesnotmatch", "invalid signature"]) => ("the secret key is wrong", KEY_HINT),
        _ if says(&["expiredtoken", "invalidtoken"]) => ("the session token is not valid", "renew the credentials"),
        _ if says(&["authorizationheadermalformed", "redirect", "invalidregion", "locationconstraint"]) => {
            ("the region is wrong", &*region_hint)
        }
        status if status == 507 || says(&["quota", "storagefull", "no space left"]) => {
            ("the store is full", "make room there, or raise the quota of the bucket")
        }
        401 | 403 => ("access is denied", "the key needs s3:PutObject, GetObject, DeleteObject and ListBucket"),
        413 => ("the object is too large", "a proxy before the store must accept bodies of 64 MiB"),
        status if matches!(status, 408 | 409 | 429 | 500..) || says(&["requesttimeout", "incompletebody"]) => {
            may_pass = true;
            ("the store is busy or fails", "see the log of the store")
        }
        _ if code.is_empty() => ("the answer is not that of an S3 server", ENDPOINT_HINT),
        _ => ("the store refuses", ENDPOINT_HINT),
    };
    let said = if code.is_empty() { status.to_string() } else { format!("{} {code}: {message}", status.as_u16()) };
    Some((
        ApiError::new(Code::NotReady, format!("{cause} ({} says {said})", server(request))).with_hint(hint),
        may_pass,
    ))
}

pub(super) fn without_answer(request: &request::Parts, error: &ureq::Error) -> (ApiError, bool) {
    let cause = match error {
        ureq::Error::Io(error) => error.to_string(),
        ureq::Error::Timeout(_) => "it was silent for too long".to_owned(),
        ureq::Error::BadUri(_) => "the URL is not valid".to_owned(),
        other => other.to_string(),
    };
    let is_untrusted = cause.contains("certificate");
    let hint = if is_untrusted { "AWS_CA_BUNDLE names the file with the CA of the store" } else { ENDPOINT_HINT };
    (
        ApiError::new(Code::NotReady, format!("no answer from {}: {cause}", server(request))).with_hint(hint),
        !is_untrusted,
    )
}

/// The request for the credentials of a role has failed.
pub(super) fn without_role(cause: &ApiError) -> ApiError {
    ApiError::new(Code::NotReady, format!("no credentials are given, and this machine got none for a role: {cause}"))
        .with_hint("give a credentials file, or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")
}

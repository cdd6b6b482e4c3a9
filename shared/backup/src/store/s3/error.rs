//! Turns failed S3 requests into actionable errors, and decides whether to retry.
//!
//! Messages never include the query string or the full response body, since either may contain a token.

use bytes::Bytes;
use d3b::{ApiError, Code};
use ureq::http::{Response, request};

const KEY_HINT: &str = "check the credentials file, or AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";
const ENDPOINT_HINT: &str = "check the host, port and scheme (http or https) of the endpoint (AWS_ENDPOINT_URL)";

/// Returns the text of the first XML element with this name, as one short line.
fn element(xml: &str, name: &str) -> Option<String> {
    let text = xml.split_once(&format!("<{name}>"))?.1.split_once('<')?.0.replace("&#39;", "'").replace("&apos;", "'");
    Some(text.chars().filter(|it| !it.is_control()).take(300).collect())
}

fn server(request: &request::Parts) -> &str {
    request.uri.authority().map_or("the server", |it| it.as_str())
}

/// Returns the error and whether it is retryable, or `None` if the response is a success.
pub(super) fn from_response(request: &request::Parts, response: &Response<Bytes>) -> Option<(ApiError, bool)> {
    let status = response.status();
    let body = String::from_utf8_lossy(&response.body()[..response.body().len().min(4096)]);
    // An HTML page must not be mistaken for an empty listing.
    let is_listing = request.uri.query().is_some_and(|query| query.contains("list-type="));
    if status.is_success() && (!is_listing || body.contains("ListBucket") || body.contains("ListObjects")) {
        return None;
    }
    let [code, message] = ["Code", "Message"].map(|name| element(&body, name).unwrap_or_default());
    let region = response.headers().get("x-amz-bucket-region").and_then(|it| it.to_str().ok().map(str::to_owned));
    let region = region.or_else(|| element(&body, "Region")).unwrap_or_else(|| "the bucket's region".to_owned());
    let region_hint = format!("set the region (AWS_REGION) to {region}");
    let words = format!("{code} {message}").to_lowercase();
    let mentions = |any: &[&str]| any.iter().any(|word| words.contains(word));
    let mut retryable = false;
    // Error codes vary between servers; tests/compat/s3 covers them.
    let (cause, hint) = match status.as_u16() {
        404 if code == "NoSuchKey" && is_listing => {
            ("the store treated a listing as an object request", "remove the bucket name from the endpoint's path")
        }
        404 if code == "NoSuchKey" => return Some((ApiError::new(Code::NotFound, "object not found"), false)),
        _ if code == "NoSuchBucket" => ("the bucket does not exist", "create it, or correct the URL"),
        _ if mentions(&["skewed", "the request time", "date is too"]) => {
            ("the local clock and the store's clock differ", "synchronize both with NTP")
        }
        _ if mentions(&["invalidaccesskeyid", "no such key"]) => {
            ("the store does not recognize the access key", KEY_HINT)
        }
        _ if mentions(&["signaturedoesnotmatch", "invalid signature"]) => ("the secret key is wrong", KEY_HINT),
        _ if mentions(&["expiredtoken", "invalidtoken"]) => ("the session token is not valid", "renew the credentials"),
        _ if mentions(&["authorizationheadermalformed", "redirect", "invalidregion", "locationconstraint"]) => {
            ("the region is wrong", &*region_hint)
        }
        status if status == 507 || mentions(&["quota", "storagefull", "no space left"]) => {
            ("the store is full", "free up space in the store, or raise the bucket quota")
        }
        401 | 403 => ("access is denied", "the key needs s3:PutObject, GetObject, DeleteObject and ListBucket"),
        413 => ("the object is too large", "any proxy in front of the store must accept 64 MiB bodies"),
        status if matches!(status, 408 | 409 | 429 | 500..) || mentions(&["requesttimeout", "incompletebody"]) => {
            retryable = true;
            ("the store is busy or failing", "check the store's logs")
        }
        _ if code.is_empty() => ("the response is not from an S3 server", ENDPOINT_HINT),
        _ => ("the store rejected the request", ENDPOINT_HINT),
    };
    let reported = if code.is_empty() { status.to_string() } else { format!("{} {code}: {message}", status.as_u16()) };
    Some((unavailable(format!("{cause} ({} returned {reported})", server(request)), hint), retryable))
}

pub(super) fn from_transport(request: &request::Parts, error: &ureq::Error) -> (ApiError, bool) {
    let cause = match error {
        ureq::Error::Io(error) => error.to_string(),
        ureq::Error::Timeout(_) => "timed out".to_owned(),
        ureq::Error::BadUri(_) => "the URL is not valid".to_owned(),
        other => other.to_string(),
    };
    let is_untrusted = cause.contains("certificate");
    let hint =
        if is_untrusted { "set AWS_CA_BUNDLE to a file containing the store's CA certificate" } else { ENDPOINT_HINT };
    (unavailable(format!("no response from {}: {cause}", server(request)), hint), !is_untrusted)
}

/// The error for a failed request for role credentials.
pub(super) fn without_role(cause: &ApiError) -> ApiError {
    let detail = format!("no credentials are configured, and fetching role credentials failed: {cause}");
    unavailable(detail, "configure a credentials file, or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")
}

fn unavailable(detail: String, hint: &str) -> ApiError {
    ApiError::new(Code::NotReady, detail).with_hint(hint)
}

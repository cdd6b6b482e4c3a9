//! The `media put` command: uploads a file, optionally in one atomic operation with a statement.

use d3b::api::MediaInfo;
use d3b::client::{Body, Method, Request};

use super::super::database::prepare_upload;
use super::COLUMNS;
use crate::cli::MediaPut;
use crate::error::{Result, usage};
use crate::output::{Output, fields};
use crate::session::Session;
use crate::sql::arguments::{arguments, body, statement};
use crate::transfer::{InputFile, is_standard_stream};

pub(in crate::cmd) fn run(put: &MediaPut, session: &Session, output: &mut Output) -> Result<()> {
    let id = file_id(put)?;
    let guess = || mime_guess::from_path(&put.file).first_or_octet_stream().to_string();
    let media_type = put.media_type.clone().unwrap_or_else(guess);
    let source = InputFile::open(&put.file)?;
    let (digest, wait) = prepare_upload(&source, &put.file, session)?;
    let file = put.file.display();
    let upload =
        |request, curl: &[&str]| session.upload(session.change(request, &put.db), &format!("storing {id}"), wait, curl);
    let response = match &put.sql {
        None => {
            let request = Request::new(Method::PUT, &["v1", "db", &put.db, "media", &id]);
            let request = request.header("repr-digest", digest).body(&media_type, source.into_body());
            upload(request, &["-T", &file.to_string()])?
        }
        Some(sql) => {
            let json = body(Some(&id), &statement(sql)?, &arguments(&put.args, None)?);
            let json = String::from_utf8_lossy(&json);
            let curl = ["--form-string", &format!("json={json}"), "-F", &format!("file=@{file};type={media_type}")];
            // The boundary must not occur in the file. Two random IDs make a collision negligible.
            let boundary = format!("d3b-{}-{}", uuid::Uuid::now_v7(), uuid::Uuid::now_v7());
            // Strip newlines, which would start another header. The server validates the rest.
            let media_type = media_type.replace(['\r', '\n'], " ");
            let head = format!(
                "--{boundary}\r\nContent-Disposition: form-data; name=\"json\"\r\n\
                 Content-Type: application/json\r\n\r\n{json}\r\n\
                 --{boundary}\r\nContent-Disposition: form-data; name=\"file\"; filename=\"file\"\r\n\
                 Content-Type: {media_type}\r\nRepr-Digest: {digest}\r\n\r\n"
            );
            let form = Body::bytes(head).then(source.into_body()).then(Body::bytes(format!("\r\n--{boundary}--\r\n")));
            let request = Request::post(&["v1", "db", &put.db, "media"]);
            upload(request.body(&format!("multipart/form-data; boundary={boundary}"), form), &curl)?
        }
    };
    let Some(response) = response else { return Ok(()) };
    let (info, body): (MediaInfo, _) = response.json_and_bytes()?;
    output.change(&body, &format!("{id}: {} bytes stored at slot {}", info.size, info.slot), fields(&info, COLUMNS))
}

/// Returns the value of `--id`, or the file name.
fn file_id(put: &MediaPut) -> Result<String> {
    if let Some(id) = &put.id {
        return Ok(id.clone());
    }
    let name = put.file.file_name().filter(|_| !is_standard_stream(&put.file));
    Ok(name.ok_or(usage("--id is required when reading from standard input"))?.to_string_lossy().into_owned())
}

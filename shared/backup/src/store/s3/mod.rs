//! A store backed by an S3 bucket. `object_store` signs requests, parses responses and fetches role credentials.
//!
//! Its API is async, but [`transport`] blocks the calling thread, so this store works with or without a runtime.

mod error;
mod profile;
mod transport;

use std::collections::HashSet;
use std::error::Error;

use bytes::Bytes;
use d3b::{ApiError, Code};
use object_store::aws::AmazonS3;
use object_store::list::{PaginatedListOptions, PaginatedListStore as _};
use object_store::multipart::MultipartStore as _;
use object_store::path::Path;
use object_store::signer::{SignedUrlOptions, Signer as _};
use object_store::{ObjectStoreExt as _, RetryConfig};
use pollster::block_on;

use super::{Bucket, FolderListing, ListedObject, ObjectPieces, StoreSettings};

/// Maximum pages per listing. A page holds about 1,000 names.
const PAGES_MAX: usize = 100_000;
/// Minimum part size for multipart uploads, and S3's limit on the number of parts.
const PART_BYTES_MIN: u64 = 8 << 20;
const PARTS_MAX: u64 = 10_000;

#[derive(derive_more::Debug)]
#[debug("s3://{bucket}/{prefix}")]
pub(super) struct S3Store {
    client: AmazonS3,
    bucket: String,
    prefix: Path,
}

impl S3Store {
    /// `location` is the part of the URL after `s3://`.
    pub(super) fn open(location: &str, settings: &StoreSettings) -> Result<S3Store, ApiError> {
        let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
        let prefix = Path::parse(prefix).ok().filter(|_| is_plain_name(bucket) && !prefix.contains(['?', '#']));
        let prefix = prefix.ok_or_else(|| {
            bad_setting("the URL must be s3://BUCKET/PREFIX; endpoint, region and credentials are separate settings")
        })?;
        let (builder, transport) = profile::configure(settings)?;
        let client = builder
            .with_bucket_name(bucket)
            .with_http_connector(transport)
            // The transport retries instead. Retries in `object_store` need a runtime's timers.
            .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() })
            // Every server supports a plain DELETE, and accepts it for a missing key.
            .with_disable_bulk_delete(true)
            .build()
            .map_err(|error| bad_setting(format!("invalid AWS_* environment variables: {error}")))?;
        Ok(S3Store { client, bucket: bucket.to_owned(), prefix })
    }

    fn path(&self, key: &str) -> Path {
        self.prefix.parts().chain(Path::from(key).parts()).collect()
    }

    /// Runs a client call to completion. `verb` and `key` appear in the error message.
    fn run<T>(
        &self,
        verb: &str,
        key: &Path,
        call: impl Future<Output = object_store::Result<T>>,
    ) -> Result<T, ApiError> {
        block_on(call).map_err(|error| {
            let mut causes = std::iter::successors(Some::<&dyn Error>(&error), |cause| (*cause).source());
            let api_error = causes.find_map(|cause| cause.downcast_ref::<ApiError>().cloned());
            let api_error = api_error.unwrap_or_else(|| ApiError::new(Code::NotReady, error.to_string()));
            ApiError { detail: format!("cannot {verb} s3://{}/{key}: {api_error}", self.bucket), ..api_error }
        })
    }
}

impl Bucket for S3Store {
    fn put(&self, key: &str, bytes: Bytes) -> Result<(), ApiError> {
        let path = self.path(key);
        self.run("write", &path, self.client.put(&path, bytes.into())).map(drop)
    }

    fn get(&self, key: &str) -> Result<Vec<u8>, ApiError> {
        let path = self.path(key);
        self.run("read", &path, async { self.client.get(&path).await?.bytes().await }).map(Vec::from)
    }

    fn put_pieces(&self, key: &str, size: u64, pieces: ObjectPieces<'_>) -> Result<(), ApiError> {
        let path = self.path(key);
        let part_bytes = PART_BYTES_MIN.max(size.div_ceil(PARTS_MAX));
        let mut next_part = || {
            let mut part = Vec::new();
            while (part.len() as u64) < part_bytes
                && let Some(piece) = pieces.next()
            {
                part.append(&mut piece?);
            }
            Ok::<Bytes, ApiError>(part.into())
        };
        if size <= part_bytes {
            return self.put(key, next_part()?);
        }
        let id = self.run("write", &path, self.client.create_multipart(&path))?;
        let mut upload = || {
            let mut parts = Vec::new();
            while let Some(part) = Some(next_part()?).filter(|part| !part.is_empty()) {
                parts.push(self.run("write", &path, self.client.put_part(&path, &id, parts.len(), part.into()))?);
            }
            // If the first response is lost, several servers reject the retry. Check whether the object exists.
            let done = self.run("write", &path, self.client.complete_multipart(&path, &id, parts)).map(drop);
            done.or_else(|api_error| self.get_range(key, size - 1..size).map(drop).map_err(|_| api_error))
        };
        upload().inspect_err(|_| drop(block_on(self.client.abort_multipart(&path, &id))))
    }

    fn get_range(&self, key: &str, range: std::ops::Range<u64>) -> Result<Vec<u8>, ApiError> {
        let path = self.path(key);
        self.run("read", &path, self.client.get_range(&path, range)).map(Vec::from)
    }

    fn signed_url(&self, key: &str, valid: std::time::Duration, headers: &[(&str, String)]) -> Option<String> {
        let query = headers.iter().map(|(name, value)| (format!("response-{name}"), value.clone()));
        let path = self.path(key);
        let options = SignedUrlOptions::new().with_query(query);
        block_on(self.client.signed_url_opts(ureq::http::Method::GET, &path, valid, &options)).ok().map(String::from)
    }

    fn list(&self, folder: &str) -> Result<FolderListing, ApiError> {
        let path = self.path(folder);
        let prefix = if path.as_ref().is_empty() { String::new() } else { format!("{path}/") };
        // Some tools create an empty marker object named after the directory. Skip it.
        let name = |key: &Path| key.as_ref().strip_prefix(&prefix).map(str::to_owned);
        let mut listing = FolderListing::default();
        let mut tokens = HashSet::new();
        let mut page_token = None;
        while tokens.len() < PAGES_MAX && tokens.insert(page_token.clone()) {
            let options = PaginatedListOptions { delimiter: Some("/".into()), page_token, ..Default::default() };
            let page = self.run("list", &path, self.client.list_paginated(Some(&prefix), options))?;
            listing.objects.extend(page.result.objects.iter().filter_map(|it| {
                let modified_ms = d3b::time::milliseconds(it.last_modified.into());
                Some(ListedObject { name: name(&it.location)?, size: it.size, modified_ms })
            }));
            listing.folders.extend(page.result.common_prefixes.iter().filter_map(name));
            page_token = page.page_token.filter(|token| !token.is_empty());
            if page_token.is_none() {
                return Ok(listing);
            }
        }
        Err(ApiError::new(Code::NotReady, format!("listing of s3://{}/{path} does not terminate", self.bucket)))
    }

    fn delete(&self, key: &str) -> Result<(), ApiError> {
        let path = self.path(key);
        let deleted = self.run("delete", &path, self.client.delete(&path));
        deleted.or_else(|api_error| if api_error.code == Code::NotFound { Ok(()) } else { Err(api_error) })
    }
}

/// Returns true if `name` is a plausible bucket, region or host name.
fn is_plain_name(name: &str) -> bool {
    name.starts_with(|it: char| it.is_ascii_alphanumeric())
        && name.chars().all(|it| it.is_ascii_alphanumeric() || "-._".contains(it))
}

fn bad_setting(detail: impl std::fmt::Display) -> ApiError {
    ApiError::new(Code::BadRequest, detail)
}

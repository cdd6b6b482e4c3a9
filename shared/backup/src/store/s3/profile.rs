//! Resolves the endpoint, region and credentials from d3b's settings, then the `AWS_*` variables, then the AWS config
//! files. If none provide credentials, `object_store` falls back to the container or instance role.

use std::collections::HashMap;
use std::io::{ErrorKind, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use d3b::{ApiError, Code};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, AwsCredential};
use object_store::{CredentialProvider, StaticCredentialProvider};
use url::Url;

use super::transport::S3Transport;
use super::{StoreSettings, bad_setting, is_plain_name};

const FILE_BYTES_MAX: u64 = 1 << 20;
/// Common locations of the system CA bundle. If none exists, Mozilla's roots are used.
const SYSTEM_CAS: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
}

pub(super) fn configure(settings: &StoreSettings) -> Result<(AmazonS3Builder, S3Transport), ApiError> {
    let profile = AwsProfile { name: variable("AWS_PROFILE"), file: settings.credentials_file.clone() };
    let values = profile.read()?;
    let find = |ours: Option<&String>, variables: &[&str], key: &str| {
        ours.cloned().or_else(|| variables.iter().copied().find_map(variable)).or_else(|| values.get(key).cloned())
    };
    let region = find(settings.region.as_ref(), &["AWS_REGION", "AWS_DEFAULT_REGION"], "region");
    let region = region.unwrap_or_else(|| "us-east-1".to_owned());
    if !is_plain_name(&region) {
        return Err(bad_setting(format!("invalid region {region:?}: expected a name such as eu-central-1")));
    }
    let mut builder = AmazonS3Builder::from_env().with_region(region);
    if let Some(url) = find(settings.endpoint.as_ref(), &["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"], "endpoint_url") {
        builder = builder.with_config(AmazonS3ConfigKey::S3Endpoint, parse_endpoint(&url)?);
    }
    if let Some(url) = variable("AWS_EC2_METADATA_SERVICE_ENDPOINT") {
        builder = builder.with_metadata_endpoint(parse_endpoint(&url)?);
    }
    if profile.file.is_none()
        && let Some(credential) = credential_from(variable)?
    {
        builder = builder.with_credentials(Arc::new(StaticCredentialProvider::new(credential)));
    } else if profile.file.is_some() || profile.name.is_some() || values.contains_key("aws_access_key_id") {
        profile.credential()?;
        builder = builder.with_credentials(Arc::new(profile));
    }
    let ca = find(None, &["AWS_CA_BUNDLE"], "ca_bundle").or_else(|| variable("SSL_CERT_FILE"));
    let ca = ca.as_deref().map(Path::new).or_else(|| SYSTEM_CAS.into_iter().map(Path::new).find(|it| it.exists()));
    Ok((builder, S3Transport::new(ca)?))
}

fn parse_endpoint(text: &str) -> Result<String, ApiError> {
    let is_plain = |url: &Url| {
        ["http", "https"].contains(&url.scheme())
            && !text.contains(['@', '?', '#'])
            && url.as_str().parse::<ureq::http::Uri>().is_ok()
    };
    let url = Url::parse(text).ok().filter(is_plain).map(|url| url.as_str().trim_end_matches('/').to_owned());
    url.ok_or_else(|| bad_setting("the S3 endpoint must be a URL such as https://s3.example or http://10.0.0.1:9000"))
}

/// `get` looks up a value by its environment variable name.
fn credential_from(get: impl Fn(&str) -> Option<String>) -> Result<Option<AwsCredential>, ApiError> {
    match ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"].map(get) {
        [None, None, _] => Ok(None),
        [Some(key_id), Some(secret_key), token] => {
            // Both are sent in HTTP headers.
            if !token.iter().chain([&key_id]).all(|text| text.bytes().all(|byte| byte.is_ascii_graphic())) {
                return Err(bad_setting(
                    "the access key or session token contains whitespace or a non-ASCII character",
                ));
            }
            Ok(Some(AwsCredential { key_id, secret_key, token }))
        }
        _ => Err(bad_setting("AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY must be set together")),
    }
}

/// A profile in the AWS config files. It is re-read for every request, so keys can be rotated without a restart.
#[derive(Debug)]
struct AwsProfile {
    /// `None` selects the `default` profile.
    name: Option<String>,
    /// Replaces `~/.aws/config` and `~/.aws/credentials`.
    file: Option<PathBuf>,
}

impl AwsProfile {
    fn name(&self) -> &str {
        self.name.as_deref().unwrap_or("default")
    }

    /// Later files override earlier ones.
    fn files(&self) -> Vec<PathBuf> {
        let path = |(moved, name)| variable(moved).map(PathBuf::from).or(std::env::home_dir().map(|it| it.join(name)));
        let usual = [("AWS_CONFIG_FILE", ".aws/config"), ("AWS_SHARED_CREDENTIALS_FILE", ".aws/credentials")];
        self.file.clone().map_or_else(|| usual.into_iter().filter_map(path).collect(), |file| vec![file])
    }

    fn read(&self) -> Result<HashMap<String, String>, ApiError> {
        let mut values = HashMap::new();
        for path in self.files() {
            match std::fs::File::open(&path).and_then(|file| std::io::read_to_string(file.take(FILE_BYTES_MAX))) {
                Ok(text) => values.extend(section(&text, self.name())),
                // Services often have no home directory, or no permission to read it.
                Err(error) if self.file.is_none() && error.kind() != ErrorKind::InvalidData => {}
                Err(error) => return Err(bad_setting(format!("cannot read {}: {error}", path.display()))),
            }
        }
        Ok(values)
    }

    fn credential(&self) -> Result<AwsCredential, ApiError> {
        let values = self.read()?;
        credential_from(|name| values.get(&name.to_lowercase()).cloned())?.ok_or_else(|| {
            let files: Vec<String> = self.files().iter().map(|path| path.display().to_string()).collect();
            bad_setting(format!("profile [{}] has no aws_access_key_id in {}", self.name(), files.join(" or ")))
                .with_hint("for an SSO or role profile, run: eval \"$(aws configure export-credentials --format env)\"")
        })
    }
}

#[async_trait::async_trait]
impl CredentialProvider for AwsProfile {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        self.credential().map(Arc::new).map_err(|error| object_store::Error::Generic {
            store: "S3",
            source: Box::new(ApiError { code: Code::NotReady, ..error }),
        })
    }
}

/// Returns the values in the `[NAME]` or `[profile NAME]` section of an INI file, plus any before the first section.
fn section(text: &str, name: &str) -> Vec<(String, String)> {
    let mut values = Vec::new();
    let mut is_inside = true;
    for line in text.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';'])) {
        if let Some((title, _)) = line.strip_prefix('[').and_then(|line| line.split_once(']')) {
            is_inside = title.strip_prefix("profile ").unwrap_or(title).trim() == name;
        } else if let Some((key, value)) = line.split_once('=').filter(|(_, value)| is_inside && !value.is_empty()) {
            values.push((key.trim().to_lowercase(), value.trim().to_owned()));
        }
    }
    values
}

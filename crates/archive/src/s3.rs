//! The client of an S3 bucket, configured by the `AWS_` variables.

use std::env;
use std::error::Error as _;
use std::path::Path;
use std::time::Duration;

use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey};
use object_store::client::HttpError;
use object_store::{Certificate, ClientOptions, RetryConfig};

use crate::Error;
use crate::error::with_root_cause;

const RETRIES_MAX: usize = 3;
/// Below the default timeout of a request, so that the caller learns at once of a bucket that hangs.
const RETRY_TIMEOUT: Duration = Duration::from_secs(15);

/// The cloud's metadata service is asked for credentials only with `may_ask_cloud`.
pub(crate) fn open(bucket: &str, may_ask_cloud: bool) -> Result<AmazonS3, Error> {
    if !may_ask_cloud && env::var("AWS_ACCESS_KEY_ID").is_err() {
        return Err(Error::NoCredentials);
    }
    let retry = RetryConfig {
        max_retries: RETRIES_MAX,
        retry_timeout: RETRY_TIMEOUT,
        ..RetryConfig::default()
    };
    let builder = AmazonS3Builder::from_env().with_bucket_name(bucket).with_retry(retry);
    // Not all providers have `DeleteObjects`, and single deletions work everywhere.
    let builder = builder.with_disable_bulk_delete(true);
    // Applies only to an endpoint that the user has named with `http://`.
    Ok(builder.with_client_options(client_options()?.with_allow_http(true)).build()?)
}

/// The builder takes certificates only with a whole set of options, so their variables are read again.
fn client_options() -> Result<ClientOptions, Error> {
    let mut options = ClientOptions::new();
    for (name, value) in env::vars_os() {
        let name = name.to_string_lossy();
        if name.starts_with("AWS_")
            && let Ok(AmazonS3ConfigKey::Client(key)) = name.to_ascii_lowercase().parse()
        {
            options = options.with_config(key, value.to_string_lossy());
        }
    }
    let Some(path) = env::var_os("AWS_CA_BUNDLE").filter(|path| !path.is_empty()) else {
        return Ok(options);
    };
    let pem = std::fs::read(&path).map_err(Error::io(Path::new(&path)))?;
    let certificates = Certificate::from_pem_bundle(&pem).ok().filter(|found| !found.is_empty());
    let certificates = certificates.ok_or_else(|| Error::InvalidCaBundle(path.into()))?;
    Ok(certificates.into_iter().fold(options, ClientOptions::with_root_certificate))
}

/// Whether an error may end by itself: the connection has failed, or the server is in trouble.
pub(crate) fn is_outage(error: &object_store::Error) -> bool {
    let mut causes = std::iter::successors(error.source(), |&cause| cause.source());
    // The types that have the status and the result of TLS are private.
    let text = with_root_cause(error);
    causes.any(|cause| cause.is::<HttpError>()) && !text.contains("invalid peer certificate")
        || ["status code: 50", "status code: 52", "status code: 408", "status code: 429"]
            .iter()
            .any(|status| text.contains(status))
}

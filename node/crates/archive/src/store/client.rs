//! Object store clients. Credentials, endpoints and options come from the environment, under the names that each
//! store's own tools or `object_store` use: `AWS_ACCESS_KEY_ID`, `AZURE_STORAGE_ACCOUNT_KEY`, `AWS_TIMEOUT`,
//! `GOOGLE_PROXY_URL` and so on.

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, AwsCredential, AwsCredentialProvider};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::multipart::MultipartStore;
use object_store::{
    Attribute, ClientConfigKey, ClientOptions, CredentialProvider, Error, HeaderMap, ObjectStore,
    ObjectStoreScheme, Result, RetryConfig,
};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

/// A read that receives nothing for this long is retried.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the object store client retries after transient errors. Keep it short: retries reuse the request's
/// signature, which expires.
const RETRY_TIMEOUT: Duration = Duration::from_secs(70);
const MAX_RETRIES: usize = 5;
const METADATA_DISABLED: &str = "AWS_EC2_METADATA_DISABLED";

/// How Litestream names level folders and stores a file's timestamp in each kind of store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dialect {
    /// The timestamp is the file's modification time.
    File,
    S3,
    Google,
    Azure,
}

impl Dialect {
    /// The metadata attribute that holds a file's timestamp.
    pub(super) fn timestamp_attribute(self) -> Attribute {
        let key = if self == Dialect::Azure { "litestreamtimestamp" } else { "litestream-timestamp" };
        Attribute::Metadata(key.into())
    }
}

/// A store that supports both single and multipart uploads.
pub(super) trait UploadStore: ObjectStore + MultipartStore {}

impl<S: ObjectStore + MultipartStore> UploadStore for S {}

/// The clients for reading from a store and for writing to it.
pub(super) struct StoreClient {
    pub(super) store: Arc<dyn ObjectStore>,
    /// The client for uploads. It has no request timeout, as a part may be large and the network slow.
    pub(super) uploads: Arc<dyn UploadStore>,
    /// The client that completes multipart uploads. With SSE-C it adds the key, which `object_store` omits there. S3
    /// requires it with a checksum, and so does a bucket policy that demands SSE-C.
    pub(super) completions: Arc<dyn UploadStore>,
    pub(super) dialect: Dialect,
}

impl StoreClient {
    /// The client of a remote store; `None` for a directory.
    pub(super) fn open(scheme: &ObjectStoreScheme, url: &str) -> Result<Option<StoreClient>> {
        let retry =
            RetryConfig { max_retries: MAX_RETRIES, retry_timeout: RETRY_TIMEOUT, ..RetryConfig::default() };
        let client = match scheme {
            ObjectStoreScheme::AmazonS3 => {
                // Files are deleted one by one, as not all stores support bulk deletes.
                let builder = AmazonS3Builder::from_env().with_url(url).with_retry(retry);
                let mut builder = builder.with_disable_bulk_delete(true);
                if is_metadata_disabled() && uses_instance_role(&builder) {
                    builder = builder.with_credentials(Arc::new(MetadataDisabled));
                }
                let connect = |headers: HeaderMap| {
                    StoreClient::new(Dialect::S3, |options| {
                        let options = from_env("AWS_", options);
                        // Requests for credentials must not get the headers.
                        let plain = builder.clone().with_client_options(options.clone()).build()?;
                        let credentials = Arc::new(CredentialsWithAdvice(plain.credentials().clone()));
                        let options = options.with_default_headers(headers.clone());
                        builder.clone().with_client_options(options).with_credentials(credentials).build()
                    })
                };
                let key = crate::sse::customer_key_headers()?;
                let mut client = connect(HeaderMap::new())?;
                if let Some(headers) = key {
                    client.completions = connect(headers)?.uploads;
                }
                Ok(client)
            }
            ObjectStoreScheme::GoogleCloudStorage => {
                let builder = GoogleCloudStorageBuilder::from_env().with_url(url).with_retry(retry);
                StoreClient::new(Dialect::Google, |options| {
                    builder.clone().with_client_options(from_env("GOOGLE_", options)).build()
                })
            }
            ObjectStoreScheme::MicrosoftAzure => {
                let builder = MicrosoftAzureBuilder::from_env().with_url(url).with_retry(retry);
                StoreClient::new(Dialect::Azure, |options| {
                    builder.clone().with_client_options(from_env("AZURE_", options)).build()
                })
            }
            _ => return Ok(None),
        };
        client.map(Some)
    }

    pub(super) fn new<S: UploadStore>(
        dialect: Dialect,
        build: impl Fn(ClientOptions) -> Result<S>,
    ) -> Result<StoreClient> {
        // No client can be built with the system's CA certificates if there are none. One that trusts no CA still
        // works with HTTP, and fails HTTPS requests with the cause.
        let build = |options: ClientOptions| {
            build(options.clone()).or_else(|_| build(options.with_no_system_certificates(true)))
        };
        // Self-hosted stores often use HTTP.
        let plain = ClientOptions::new().with_timeout_disabled().with_allow_http(true);
        let store = Arc::new(build(plain.clone().with_read_timeout(READ_TIMEOUT))?);
        let uploads = Arc::new(build(plain)?);
        Ok(StoreClient { store, completions: uploads.clone(), uploads, dialect })
    }

    /// The client of a store that behaves like S3.
    pub(super) fn of<S: UploadStore>(store: Arc<S>) -> StoreClient {
        StoreClient { store: store.clone(), uploads: store.clone(), completions: store, dialect: Dialect::S3 }
    }

    #[cfg(test)]
    pub(super) fn in_memory() -> StoreClient {
        StoreClient::of(Arc::new(object_store::memory::InMemory::new()))
    }
}

/// The endpoint that the environment names in place of the provider's own.
pub(super) fn endpoint(dialect: Dialect) -> Option<url::Url> {
    let text = match dialect {
        Dialect::S3 => [AmazonS3ConfigKey::S3Endpoint, AmazonS3ConfigKey::Endpoint]
            .iter()
            .find_map(|key| AmazonS3Builder::from_env().get_config_value(key)),
        Dialect::Azure => MicrosoftAzureBuilder::from_env().get_config_value(&AzureConfigKey::Endpoint),
        Dialect::Google | Dialect::File => None,
    };
    text?.parse().ok()
}

/// Overrides client options with the values of environment variables.
fn from_env(prefix: &str, options: ClientOptions) -> ClientOptions {
    let overrides = std::env::vars_os().filter_map(|(name, value)| {
        let key = name.to_str()?.strip_prefix(prefix)?.to_ascii_lowercase().parse().ok()?;
        Some((key, value.into_string().ok().filter(|value| !value.is_empty())?))
    });
    overrides.fold(options, |options, (key, value)| options.with_config(key, with_unit(key, value)))
}

/// Appends `s` to a timeout without a unit, so that it counts as seconds.
fn with_unit(key: ClientConfigKey, value: String) -> String {
    let is_number = value.bytes().all(|byte| byte.is_ascii_digit());
    match key {
        ClientConfigKey::Timeout | ClientConfigKey::ConnectTimeout | ClientConfigKey::ReadTimeout
            if is_number =>
        {
            value + "s"
        }
        _ => value,
    }
}

/// Whether the environment forbids requests to EC2's instance metadata service. `object_store` ignores that variable.
fn is_metadata_disabled() -> bool {
    std::env::var(METADATA_DISABLED).is_ok_and(|value| value.eq_ignore_ascii_case("true"))
}

/// Whether the builder would ask the instance metadata service, as it has none of the sources that it prefers.
fn uses_instance_role(builder: &AmazonS3Builder) -> bool {
    use AmazonS3ConfigKey::*;
    let has = |key| builder.get_config_value(&key).is_some();
    let has_key = has(AccessKeyId) || has(SecretAccessKey);
    let has_web_identity = has(WebIdentityTokenFile) && has(RoleArn);
    let has_task_role = has(ContainerCredentialsRelativeUri);
    let has_pod_identity = has(ContainerCredentialsFullUri) && has(ContainerAuthorizationTokenFile);
    !(has_key || has_web_identity || has_task_role || has_pod_identity)
}

type CredentialFuture<'a> = Pin<Box<dyn Future<Output = Result<Arc<AwsCredential>>> + Send + 'a>>;

/// Takes the place of the instance metadata service, and fails at once.
#[derive(Debug)]
struct MetadataDisabled;

impl CredentialProvider for MetadataDisabled {
    type Credential = AwsCredential;

    fn get_credential<'a, 'b>(&'a self) -> CredentialFuture<'b>
    where
        'a: 'b,
        Self: 'b,
    {
        let source = format!("{METADATA_DISABLED} forbids asking for this machine's role").into();
        Box::pin(async { Err(Error::Generic { store: "S3", source }) })
    }
}

/// Adds advice to the error for missing credentials.
#[derive(Debug)]
struct CredentialsWithAdvice(AwsCredentialProvider);

impl CredentialProvider for CredentialsWithAdvice {
    type Credential = AwsCredential;

    fn get_credential<'a, 'b>(&'a self) -> CredentialFuture<'b>
    where
        'a: 'b,
        Self: 'b,
    {
        Box::pin(async {
            self.0.get_credential().await.map_err(|error| Error::Unauthenticated {
                path: "the store".into(),
                source: format!(
                    "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or give this machine a role; AWS_PROFILE and the files in ~/.aws \
                     aren't read ({error})"
                )
                .into(),
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn missing_credentials_are_explained() {
        let why =
            CredentialsWithAdvice(Arc::new(MetadataDisabled)).get_credential().await.unwrap_err().to_string();
        assert!(
            why.contains("AWS_PROFILE")
                && why.contains("AWS_ACCESS_KEY_ID")
                && why.contains(METADATA_DISABLED)
        );
    }

    /// Compares with the provider that the builder chooses. Building sends no request.
    #[test]
    fn the_instance_role_is_recognized_among_all_sources() {
        use AmazonS3ConfigKey::*;
        let _ = rustls::crypto::ring::default_provider().install_default();
        let keys = [
            AccessKeyId,
            SecretAccessKey,
            WebIdentityTokenFile,
            RoleArn,
            ContainerCredentialsRelativeUri,
            ContainerCredentialsFullUri,
            ContainerAuthorizationTokenFile,
        ];
        for subset in 0..1 << keys.len() {
            let options = ClientOptions::new().with_no_system_certificates(true);
            let mut builder = AmazonS3Builder::new().with_bucket_name("bucket").with_client_options(options);
            for (_, key) in keys.iter().enumerate().filter(|(bit, _)| subset >> bit & 1 == 1) {
                builder = builder.with_config(*key, "dummy");
            }
            let provider = builder.clone().build().map(|store| format!("{:?}", store.credentials()));
            let is_chosen = provider.is_ok_and(|provider| provider.contains("InstanceCredentialProvider"));
            assert_eq!(uses_instance_role(&builder), is_chosen, "{subset:07b}");
        }
    }

    #[test]
    fn a_time_without_a_unit_is_in_seconds() {
        let of = |key, value: &str| with_unit(key, value.to_owned());
        assert_eq!(of(ClientConfigKey::Timeout, "60"), "60s");
        assert_eq!(of(ClientConfigKey::ReadTimeout, "2 minutes"), "2 minutes");
        assert_eq!(of(ClientConfigKey::PoolMaxIdlePerHost, "60"), "60");
    }
}

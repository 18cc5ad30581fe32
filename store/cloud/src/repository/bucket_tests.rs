use super::tests::{WEIGHTS, checkpoint, limits, weights};
use super::*;
use crate::testing::{Fault, Hub};
use std::time::Duration;

/// A client whose storage endpoints are `hub` and whose metadata endpoints are `metadata`, both on loopback.
fn client(hub: &Hub, metadata: &str, more: &[(&str, &str)]) -> Cloud {
    let (endpoint, host) = (hub.endpoint(), metadata.trim_start_matches("http://"));
    let variables = [
        ("AWS_ENDPOINT", endpoint.as_str()),
        ("AWS_EC2_METADATA_SERVICE_ENDPOINT", metadata),
        ("AWS_METADATA_ENDPOINT", metadata),
        ("GOOGLE_BASE_URL", &endpoint),
        ("GCE_METADATA_HOST", host),
        ("GCE_METADATA_IP", host),
        ("AZURE_STORAGE_ENDPOINT", &endpoint),
        ("AZURE_STORAGE_ACCOUNT_NAME", "account"),
        ("AZURE_MSI_ENDPOINT", metadata),
    ];
    let limits = Limits { connect: Duration::from_millis(500), ..limits() };
    Cloud::new(Environment::new(variables.iter().chain(more).copied()), limits).unwrap()
}

#[tokio::test]
async fn without_credentials_a_bucket_is_read_anonymously_or_says_what_to_set() {
    let folder = checkpoint();
    let hub = Hub::start("org/name", folder.path()).await.unwrap();
    let without_role = Hub::start("org/name", folder.path()).await.unwrap();
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    for metadata in [without_role.endpoint(), format!("http://{}", silent.local_addr().unwrap())] {
        for (scheme, variable) in [("s3", "AWS_PROFILE"), ("gs", "GOOGLE_APPLICATION"), ("az", "AZURE_STORAGE")] {
            let bucket =
                client(&hub, &metadata, &[]).open(&format!("{scheme}://files").parse().unwrap()).await.unwrap();
            assert_eq!(bucket.read(WEIGHTS, 3..9).await.unwrap(), weights()[3..9], "{scheme}");
            hub.misbehave([Fault::status(403)]);
            let error = bucket.read(WEIGHTS, 3..9).await.unwrap_err();
            assert!(error.to_string().contains(variable), "{error}");
        }
    }
    assert!(hub.requests().iter().all(|request| !request.headers.contains_key("authorization")));
    let asked: Vec<_> = without_role.requests().into_iter().map(|request| request.path).collect();
    for path in ["/latest/api/token", "/computeMetadata/", "api-version="] {
        assert!(asked.iter().any(|asked| asked.contains(path)), "{path}: {asked:?}");
    }

    let disabled = client(&hub, &without_role.endpoint(), &[("AWS_EC2_METADATA_DISABLED", "true")]);
    assert_eq!(disabled.open(&"s3://files".parse().unwrap()).await.unwrap().files().await.unwrap().len(), 6);
    assert_eq!(without_role.requests().len(), asked.len());
}

#[tokio::test]
async fn requests_are_signed_with_the_profile_and_its_region() {
    let (folder, home) = (checkpoint(), tempfile::tempdir().unwrap());
    std::fs::create_dir(home.path().join(".aws")).unwrap();
    let keys = "[work]\naws_access_key_id = WORKKEY\naws_secret_access_key = secret\n";
    std::fs::write(home.path().join(".aws/credentials"), keys).unwrap();
    std::fs::write(home.path().join(".aws/config"), "[profile work]\nregion = eu-north-1\n").unwrap();
    let hub = Hub::start("org/name", folder.path()).await.unwrap();
    let cloud = client(&hub, &hub.endpoint(), &[("HOME", home.path().to_str().unwrap()), ("AWS_PROFILE", "work")]);
    cloud.open(&"s3://files".parse().unwrap()).await.unwrap().read(WEIGHTS, 0..1).await.unwrap();
    let [request] = &hub.requests()[..] else { panic!("{:?}", hub.requests()) };
    let signature = &request.headers["authorization"];
    assert!(signature.contains("Credential=WORKKEY/") && signature.contains("/eu-north-1/s3/"), "{signature}");
}

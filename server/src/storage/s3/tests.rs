//! How a bucket handles each kind of error reply.

use super::mock::MockS3;
use super::*;

#[tokio::test]
async fn replies_are_sorted_by_whether_waiting_helps() {
    let mock = MockS3::start();
    let bucket = mock.bucket();
    for (status, code, expected) in [
        (503, "SlowDown", Failure::Overload),
        (429, "TooManyRequests", Failure::Overload),
        (400, "KMS.ThrottlingException", Failure::Overload),
        (503, "SlowDownRead", Failure::Fault),
        (500, "InternalError", Failure::Fault),
        (403, "QuotaExceeded", Failure::Refusal),
        (507, "XMinioStorageFull", Failure::Refusal),
    ] {
        mock.state().failing = Some(("GET", status, code));
        assert_eq!(Failure::of(&get(bucket.store.clone(), "a".into(), None).await.unwrap_err()), expected, "{code}");
    }
}

#[tokio::test]
async fn a_throttled_object_is_an_outage_although_the_marker_is_readable() {
    let (mock, path) = (MockS3::start(), Path::from("1.pack"));
    let bucket = mock.bucket();
    bucket.initialise().await.unwrap();
    bucket.create(&path, "content".into()).await.unwrap();
    mock.state().failing = Some((".pack", 503, "SlowDown"));
    let (read, ()) = tokio::join!(bucket.read(&path, None), recover_once_logged(&mock, &bucket));
    assert_eq!(read.unwrap(), "content");
}

#[tokio::test]
async fn an_upload_that_conflicts_with_an_unfinished_one_is_repeated() {
    let mock = MockS3::start();
    let bucket = mock.bucket();
    let path = Path::from("1.pack");
    bucket.initialise().await.unwrap();
    bucket.retry_for(Duration::MAX);
    mock.state().failing = Some(("PUT", 409, "ConditionalRequestConflict"));
    let (offered, ()) = tokio::join!(bucket.offer(&path, "content".into()), recover_once_logged(&mock, &bucket));
    assert!(matches!(offered, Ok(Upload::Stored)));
}

#[tokio::test]
async fn startup_waits_through_server_errors() {
    let mock = MockS3::start();
    let bucket = mock.bucket();
    bucket.initialise().await.unwrap();
    mock.state().failing = Some(("GET", 500, "InternalError"));
    let (verified, ()) = tokio::join!(bucket.verify(), recover_once_logged(&mock, &bucket));
    assert!(verified.is_ok() && !bucket.has_outage());
}

#[tokio::test]
async fn a_listing_resumes_after_each_failed_page() {
    let (mock, keys) = (MockS3::start(), ["a", "b", "c", "d", "e"]);
    mock.state().objects = keys.map(|key| (key.to_owned(), Vec::new())).into();
    mock.state().failing = Some(("continuation-token", 503, "SlowDown"));
    assert_eq!(mock.bucket().list(None).await.unwrap(), keys.map(Path::from));
}

#[tokio::test]
async fn a_probe_notices_versioning_and_leaves_nothing() {
    let mock = MockS3::start();
    for is_versioned in [false, true] {
        mock.state().is_versioned = is_versioned;
        assert_eq!(mock.bucket().probe(10).await.unwrap().is_versioned, is_versioned);
        assert!(mock.state().objects.is_empty());
    }
}

#[tokio::test]
async fn a_probe_warns_of_a_store_that_ignores_if_none_match() {
    let mock = MockS3::start();
    for is_honoured in [false, true] {
        mock.state().honours_if_none_match = is_honoured;
        let mut warnings = mock.bucket().probe(10).await.unwrap().warnings();
        assert_eq!(warnings.any(|(_, fix)| fix.contains("If-None-Match")), !is_honoured);
        assert!(mock.state().objects.is_empty());
    }
}

#[tokio::test]
async fn a_probe_names_the_operation_that_fails() {
    let cases = [
        ("PUT", "QuotaExceeded", "cannot upload"),
        ("PUT", "required for Put Object requests with Object Lock parameters", "AWS_CHECKSUM_ALGORITHM"),
        ("GET /b/", "AccessDenied", "cannot read"),
        ("list-type", "AccessDenied", "cannot list"),
        ("DELETE", "AccessDenied", "cannot delete"),
    ];
    let probes = cases.map(|(request, code, expected)| async move {
        let mock = MockS3::start();
        mock.state().failing = Some((request, 403, code));
        let error = mock.bucket().probe(10).await.err().unwrap().to_string();
        assert!(error.contains(expected), "{error}");
    });
    futures_util::future::join_all(probes).await;
}

#[tokio::test]
async fn a_store_without_conditional_uploads_gets_the_setting_named() {
    let mock = MockS3::start();
    mock.state().failing = Some(("PUT", 501, "NotImplemented"));
    let error = mock.bucket().initialise().await.unwrap_err();
    assert!(error.names_setting() && error.to_string().contains("AWS_CONDITIONAL_PUT=disabled"), "{error}");
}

async fn recover_once_logged(mock: &MockS3, bucket: &Bucket) {
    let started = Instant::now();
    while !bucket.has_outage() {
        assert!(started.elapsed() < COMMAND_RETRY, "no outage was logged");
        tokio::time::sleep(FIRST_BACKOFF).await;
    }
    mock.state().failing = None;
}

//! The recorded S3 server, with its objects in a new MinIO.

use harness::minio::Minio;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MinIO"]
async fn an_s3_server_of_version_2_serves_its_history() {
    serve(2, "use_s3_server").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MinIO"]
async fn an_s3_server_of_version_3_serves_its_history() {
    serve(3, "use_s3_server").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MinIO"]
async fn a_restore_point_of_version_3_restores_with_its_history() {
    serve(3, "use_restore_point").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MinIO"]
async fn an_s3_server_and_a_restore_point_of_version_4_serve_their_history() {
    serve(4, "use_s3_server").await;
    serve(4, "use_restore_point").await;
}

async fn serve(version: u32, step: &str) {
    let minio = Minio::start().unwrap();
    let mut team = crate::team::unpack(version);
    team.cluster.s3 = Some(minio.endpoint());
    team.run(step).unwrap();
    team.cluster.start_server().unwrap();
    if step == "use_restore_point" {
        team.run("confirm_member").unwrap();
    }
    team.verify_histories().await.unwrap();
    team.cluster.stop_server().unwrap();
}

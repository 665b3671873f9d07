//! Links to a peer that runs etcd.

use axum::Router;
use castd_storage::mixed::{EtcdRelease, Program};
use http::StatusCode;

use super::*;

/// Answers each request with 404 and etcd's headers, as etcd does while it shuts down.
async fn serve_as_stopping_etcd(mut listener: Listener, version: Published<&'static str>) {
    let refuse = async move || {
        let headers = [
            ("x-etcd-cluster-id", format!("{CLUSTER_ID}")),
            ("x-server-version", version.get().to_string()),
        ];
        (StatusCode::NOT_FOUND, headers)
    };
    let routes = TowerToHyperService::new(Router::new().fallback(refuse));
    while let Some(socket) = listener.recv().await {
        let builder = hyper::server::conn::http1::Builder::new();
        tokio::spawn(builder.serve_connection(TokioIo::new(socket), routes.clone()));
    }
}

#[actix::test]
async fn new_release_is_noticed_when_etcd_restarts_between_two_requests() {
    let version = Publisher::new("3.6.5");
    tokio::time::pause();
    let (address, listener) = listen();
    let a = TestMember::start(settings(CLUSTER_ID, A)).await;
    a.set_peer(B, address);
    tokio::spawn(serve_as_stopping_etcd(listener, version.reader()));
    let mut status = a.status.subscribe();
    for release in ["3.6.5", "3.7.1"] {
        version.set(Arc::new(release));
        let program = Program::Etcd(EtcdRelease::parse(release).unwrap());
        let has_program = status.wait_for(|status| status.programs.get(&B) == Some(&program));
        with_timeout(has_program).await.unwrap();
    }
}

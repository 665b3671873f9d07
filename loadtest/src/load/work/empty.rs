//! A call that does nothing, and its server: the cost of gRPC itself on this machine.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;
use std::task::{Context, Poll};

use castd_client::Rpc;
use castd_common::errln;
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use tokio::net::{TcpListener, TcpStream};
use tonic::body::Body;
use tonic::server::{Grpc, UnaryService};
use tonic::{Code, Request, Response, Status};
use tonic_prost::ProstCodec;
use tower::Service;

use crate::client::{CallError, Channel};
use crate::error::LoadError;
use crate::load::driver::{Client, Done, Partition, Workload};

/// Receive windows of streams and connections.
const WINDOW_BYTES: u32 = 16 << 20;

/// Request and response.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Empty {}

impl Rpc for Empty {
    type Response = Self;
    const PATH: &'static str = "/loadtest.Empty/Call";
    const IS_READ: bool = true;
}

#[derive(Debug)]
pub(crate) struct EmptyWorkload;

#[derive(Debug)]
pub(crate) struct EmptyClient(Rc<Channel>);

impl Workload for EmptyWorkload {
    type State = ();
    type Client = EmptyClient;
    type Output = ();

    fn state(&self, _: Partition) {}

    fn client(&self, _: &Rc<()>, _: usize, channel: Rc<Channel>) -> EmptyClient {
        EmptyClient(channel)
    }
}

impl Client for EmptyClient {
    async fn call(&mut self) -> Result<Done, CallError> {
        self.0.call(&Empty {}).await.map(|_| Done::ONE)
    }
}

/// Serves empty calls until the process ends: one thread, large windows, no Nagle delay, no
/// router.
pub(crate) fn serve(address: SocketAddr) -> Result<(), LoadError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(LoadError::Runtime)?;
    runtime.block_on(async {
        let failed =
            |error| LoadError::file("cannot listen on", Path::new(&address.to_string()), error);
        let listener = TcpListener::bind(address).await.map_err(failed)?;
        let bound = listener.local_addr().map_err(failed)?;
        // The server is also of use without its output.
        let _ = castd_common::outln!("serving empty calls on {bound}, pid {}", std::process::id());
        loop {
            let (socket, _) = listener.accept().await.map_err(failed)?;
            tokio::spawn(serve_connection(socket));
        }
    })
}

async fn serve_connection(socket: TcpStream) {
    let served = async {
        socket.set_nodelay(true)?;
        http2::Builder::new(TokioExecutor::new())
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES)
            .max_concurrent_streams(None)
            .auto_date_header(false)
            .serve_connection(TokioIo::new(socket), TowerToHyperService::new(EmptyService))
            .await
            .map_err(std::io::Error::other)
    };
    if let Err(error) = served.await {
        errln!("connection: {error}");
    }
}

/// tonic's handling of a unary method without any layer around it.
#[derive(Debug, Clone, Copy)]
struct EmptyService;

impl Service<http::Request<hyper::body::Incoming>> for EmptyService {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = futures_util::future::BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<hyper::body::Incoming>) -> Self::Future {
        Box::pin(async move {
            if request.uri().path() != Empty::PATH {
                let text = format!("no method {}", request.uri().path());
                return Ok(Status::new(Code::Unimplemented, text).into_http());
            }
            let codec: ProstCodec<Empty, Empty> = ProstCodec::default();
            Ok(Grpc::new(codec).unary(Echo, request).await)
        })
    }
}

struct Echo;

impl UnaryService<Empty> for Echo {
    type Response = Empty;
    type Future = Ready<Result<Response<Empty>, Status>>;

    fn call(&mut self, request: Request<Empty>) -> Self::Future {
        ready(Ok(Response::new(request.into_inner())))
    }
}

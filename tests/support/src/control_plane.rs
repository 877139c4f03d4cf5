//! A fake control plane. Implement [`FakeControlPlane`] with only the RPCs that a test needs and
//! serve its [`routes`]; every other RPC fails with `UNIMPLEMENTED`.
//!
//! The trait is generated from the schema, so a new RPC needs no change to any fake.

use tonic::{Response, Status};
use towline_rpc::grpc::{MESSAGE_MAX, Routes};

pub use crate::generated::control_plane_server::ControlPlane as FakeControlPlane;
use crate::generated::control_plane_server::ControlPlaneServer;

/// The result of a unary RPC.
pub type Reply<T> = Result<Response<T>, Status>;

/// The result of a server-streaming RPC.
pub type StreamReply<T> = Reply<tonic::codegen::BoxStream<T>>;

/// Returns routes that serve `fake` with the real control plane's message size limits.
pub fn routes(fake: impl FakeControlPlane) -> Routes {
    let server = ControlPlaneServer::new(fake)
        .max_decoding_message_size(MESSAGE_MAX)
        .max_encoding_message_size(MESSAGE_MAX);
    Routes::new(server)
}

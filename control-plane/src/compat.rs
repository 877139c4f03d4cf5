//! Names that release 476c286 exported and that have since been renamed.

use tonic::Status;
use towline_control_core::Metrics;
use towline_link::peer::Peer;
use towline_proto::v1;

use crate::driver::Handle;
pub use crate::driver::WatchState as Watched;
pub use crate::peers::LocalMember as Own;
use crate::peers::Peers;

#[doc(hidden)]
impl Handle {
    pub fn complete(&self, directive: v1::NodeDirective) -> v1::NodeDirective {
        self.fill_revocations(directive)
    }

    pub async fn figures(&self) -> Result<Metrics, Status> {
        self.metrics().await
    }

    pub async fn heard_member(&self, hello: v1::CarryHello) -> Result<(), Status> {
        self.member_announced(hello).await
    }

    pub fn may_speak_as(&self, name: &str, id: u64) -> bool {
        self.is_valid_sender(name, id)
    }

    pub async fn refusal(&self, peer: &Peer) {
        self.wait_until_revoked(peer).await;
    }

    pub fn refuses(&self, peer: &Peer) -> bool {
        self.is_revoked(peer)
    }
}

#[doc(hidden)]
impl Peers {
    pub fn heard(&mut self, member: u64, address: &str) {
        self.update_address(member, address);
    }
}

//! Rotation of the cluster's CA and ticket key.

use towline_proto::v1;

use crate::rpc::call;
use crate::{Admin, Result};

impl Admin {
    /// Returns the phase of the key rotation, and the members and nodes that it waits for.
    pub async fn key_status(&self) -> Result<v1::KeyStatus> {
        call!(self.control_plane(), get_key_status, v1::GetKeyStatusRequest {}).await
    }

    /// Takes the next step towards signing with new keys, if nobody is pending. Repeat it until the
    /// phase is `Rotated` and nobody is pending.
    pub async fn rotate_keys(&self) -> Result<v1::KeyStatus> {
        let request = v1::RotateKeysRequest { retire: false, force: false };
        call!(self.control_plane(), rotate_keys, request).await
    }

    /// Takes the next step towards distrusting the old keys, if nobody is pending. Repeat it until
    /// the phase is `Stable` and nobody is pending.
    ///
    /// With `force`, users and unresponsive nodes that still depend on the old CA lose access.
    pub async fn retire_keys(&self, force: bool) -> Result<v1::KeyStatus> {
        call!(self.control_plane(), rotate_keys, v1::RotateKeysRequest { retire: true, force })
            .await
    }
}

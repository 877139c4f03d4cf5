//! The steps of a start that concern its [initial upload](crate::sandbox::upload).

use towline_node_core::start::Stage;
use towline_node_core::{Assignment, Failure};

use super::EffectExecutor;
use super::prepare::disk_failure;
use crate::image::Image;
use crate::sandbox::upload::{self, InitialUpload};

impl EffectExecutor {
    /// Offers to take the upload into the disk with which the VM starts.
    pub(super) fn begin_upload(&self, assignment: &Assignment, image: &Image) -> InitialUpload {
        let disk = self.store.sandbox(assignment.sandbox).upper();
        let is_client_local = self.images.is_embedded();
        InitialUpload::begin(&self.gates, assignment, &disk, &image.config.user, is_client_local)
    }

    /// Waits for the upload. Must precede the first mount of the disk.
    pub(super) async fn finish_upload(
        &self,
        assignment: &Assignment,
        upload: &mut InitialUpload,
    ) -> Result<(), Failure> {
        if !upload::is_expected(assignment) {
            return Ok(());
        }

        let dir = self.store.sandbox(assignment.sandbox);
        upload.finish(&assignment.spec, dir.upper()).await.map_err(disk_failure)?;
        dir.set_stage(Stage::Starting);
        Ok(())
    }
}

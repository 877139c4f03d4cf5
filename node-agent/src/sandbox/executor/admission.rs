//! The first step of every start, including those of forks and from ready guests: the check of the
//! sandbox's image against its policy and ceilings.

use towline_node_core::{Assignment, Failure, Input, Run};
use towline_proto::ids::SandboxId;

use super::EffectExecutor;
use crate::image::admission::Admission;

impl EffectExecutor {
    pub(super) async fn admit(&self, run: Run, assignment: &Assignment) -> Result<(), Failure> {
        let sandbox = assignment.sandbox;
        let mut documents = self.access.of(sandbox).image_rules().await?;
        let service = assignment.spec.service.as_ref();
        if let Some(owner) = service.and_then(|it| SandboxId::try_from(&it.owner_id[..]).ok()) {
            // A service has no network, and so no policy of its own.
            let mut of_owner = self.access.of(owner).image_rules().await?;
            of_owner.retain(|(name, _)| documents.iter().all(|(own, _)| own != name));
            documents.extend(of_owner);
        }
        if documents.is_empty() {
            return Ok(());
        }
        let on_progress = &|text: &str| {
            let _ =
                self.inputs.try_send(Input::PrepareProgress { sandbox, run, text: text.into() });
        };
        let images = &self.images;
        let peers = &*self.neighbours;
        Admission { images, peers, assignment, documents, on_progress }.check().await
    }
}

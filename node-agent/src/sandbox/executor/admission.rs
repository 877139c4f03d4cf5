//! The first step of every start, including those of forks and from ready guests: the check of the
//! sandbox's image against its policy and ceilings.

use towline_node_core::{Assignment, Failure, Input, Run};

use super::EffectExecutor;
use crate::image::admission::Admission;

impl EffectExecutor {
    pub(super) async fn admit(&self, run: Run, assignment: &Assignment) -> Result<(), Failure> {
        let sandbox = assignment.sandbox;
        let documents = self.access.of(sandbox).image_rules().await?;
        if documents.is_empty() {
            return Ok(());
        }
        let on_progress = &|text: &str| {
            let _ =
                self.inputs.try_send(Input::PrepareProgress { sandbox, run, text: text.into() });
        };
        let (images, peers) = (&self.images, &*self.neighbours);
        Box::pin(Admission { images, peers, assignment, documents, on_progress }.check()).await
    }
}

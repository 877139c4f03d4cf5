//! The request that selects a project for later requests.

use towline_proto::v1;

use crate::caller::Caller;
use crate::control_plane::ControlPlane;
use crate::input::Answer;
use crate::refusal::Refusal;
use crate::versions::Feature;

impl ControlPlane {
    pub(super) fn select_project(&self, caller: &Caller, name: &str) -> Result<Answer, Refusal> {
        let name = self.state.selected_project(caller, name)?;
        // An older member may lead by the time of the next request, and would ignore its project.
        if self.cluster_version() < Feature::Fleet.versions().command {
            return Err(self.version_skew());
        }
        Ok(Answer::SelectedProject(v1::SelectProjectResponse {
            project: Some(self.state.project(name)),
            own: name == self.state.project_of(&caller.name),
        }))
    }
}

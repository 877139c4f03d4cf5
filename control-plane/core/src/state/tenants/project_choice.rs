//! The project in which a request acts: the caller's, or one that an operator names.

use towline_proto::v1;

use crate::caller::{Caller, Role};
use crate::refusal::Refusal;
use crate::state::State;

impl State {
    /// Returns the project that a request names, or the caller's if `named` is empty. A user's
    /// refusal is the same whether or not the project exists.
    pub(crate) fn selected_project<'a>(
        &'a self,
        caller: &Caller,
        named: &'a str,
    ) -> Result<&'a str, Refusal> {
        let own = self.project_of(&caller.name);
        if named.is_empty() || named == own {
            return Ok(own);
        }
        if caller.role != Role::Operator {
            return Err(Refusal::forbidden(format!(
                "only an operator may act in another project: yours is `{own}`"
            )));
        }
        self.projects.check_exists(named).map(|()| named)
    }

    /// Refuses new sandboxes unless they all name one project, in which the caller may own them.
    pub(crate) fn check_project_of_new(
        &self,
        caller: &Caller,
        specs: &[v1::SandboxSpec],
    ) -> Result<(), Refusal> {
        let named = specs.first().map_or("", |spec| &spec.project);
        if specs.iter().any(|spec| spec.project != named) {
            return Err(Refusal::invalid("a gang has one project: name the same in each spec"));
        }
        if named.is_empty() || self.is_member(&caller.name, self.selected_project(caller, named)?) {
            return Ok(());
        }
        Err(Refusal::precondition(format!(
            "the cluster has not recorded `{}` as an operator, so their sandbox in project `{named}` \
             would have no network or secrets: assign them that role first",
            caller.name
        )))
    }

    /// Returns the project of a user's new sandbox that has passed [`Self::check_project_of_new`].
    pub(crate) fn project_of_new<'a>(&'a self, user: &str, spec: &'a v1::SandboxSpec) -> &'a str {
        if spec.project.is_empty() { self.projects.of_user(user) } else { &spec.project }
    }
}

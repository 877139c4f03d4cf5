//! Users who sign on through an identity provider.
//!
//! The first sign-on binds a user's name to the provider's subject, because a provider may let
//! people choose their names. Each sign-on sets the user's project, role and end of session.

use towline_proto::remedy::Remedy;
use towline_proto::v1::{self, TokenRole};

use crate::caller::{Caller, Role};
use crate::refusal::Refusal;
use crate::state::{ApplyResult, Changes, State};

impl State {
    pub(in crate::state) fn sign_on(
        &mut self,
        command: &v1::SignOnCommand,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        let record = command.record.clone().unwrap_or_default();
        self.check_name_is_theirs(&record, command.adopt)?;
        let spec = command.spec.clone().unwrap_or_default();
        // A member is not a user, so the guard against ending one's own role does not apply.
        let member = Caller { role: Role::Member, name: String::new() };
        self.put_user(&record.user, &spec, &member, changes)?;
        self.note_admitted(TokenRole::User, &record.user);
        self.sign_ons.insert(record.user.clone(), record);
        self.revision += 1;
        match &command.token {
            Some(token) => self.tokens.create(token).map(ApplyResult::Token),
            None => Ok(ApplyResult::Nothing),
        }
    }

    fn check_name_is_theirs(&self, record: &v1::SignOnRecord, adopt: bool) -> Result<(), Refusal> {
        let user = &record.user;
        if self.revoked.has(TokenRole::User, user) && !self.has_user(user) {
            return Err(Refusal::forbidden(format!(
                "`{user}` was revoked: ask an operator to create the user again"
            )));
        }
        match self.sign_ons.get(user) {
            Some(known) if known.issuer == record.issuer && known.subject == record.subject => {
                Ok(())
            }
            Some(_) => Err(Refusal::forbidden(format!(
                "the name `{user}` belongs to another account: ask an operator to delete that user"
            ))),
            None if self.projects.knows(user) && !adopt => Err(Refusal::forbidden(format!(
                "user `{user}` exists without single sign-on: log in with a join token, or ask an \
                 operator to set `adopt_users`"
            ))
            .with_remedy(Remedy::CreateUserToken { user: user.clone() })),
            None => Ok(()),
        }
    }

    /// Lifts the time limit of a revoked user, who may return with a join token.
    pub(in crate::state) fn end_sign_on(&mut self, user: &str) {
        if let Some(record) = self.sign_ons.get_mut(user) {
            record.expires_ms = 0;
        }
    }
}

//! Refreshing and applying a resource, and the state that each outcome leaves.
//!
//! A failed apply returns a state as well as an error whenever the object may exist. Terraform marks
//! a new one as tainted, so the next apply replaces it instead of orphaning it.

use tokio_util::sync::CancellationToken;
use towline_sdk::{Error, ErrorKind, Reason};

use crate::connection::Connection;
use crate::diagnostic::{Diagnostic, Result};
use crate::operation::Operation;
use crate::resources::Resource;
use crate::schema::{self, Schema};
use crate::value::Value;

/// A resource type, with the connection that its operations use.
pub(crate) struct ResourceLifecycle<'a> {
    pub(crate) resource: &'static dyn Resource,
    pub(crate) schema: &'a Schema,
    pub(crate) connection: &'a Connection,
    pub(crate) stop: &'a CancellationToken,
}

impl ResourceLifecycle<'_> {
    pub(crate) fn begin(&self, action: &'static str, resource: &Value) -> Operation<'_> {
        Operation::new(self.connection, self.stop, action, schema::timeout(resource, action))
    }

    /// Returns the current state, or null if the object is gone.
    pub(crate) async fn refresh(&self, state: &Value) -> Result<Value> {
        let observed = self.resource.read(&self.begin("read", state), state).await?;
        let current =
            observed.map_or(Value::Null, |observed| self.schema.refresh(state, &observed));
        self.track(state, &current);
        Ok(current)
    }

    fn track(&self, before: &Value, after: &Value) {
        if let Some(cluster) = self.connection.opened()
            && let Some(login) = &cluster.login
        {
            login.track(self.schema.name, before, after);
        }
    }

    /// Carries out a plan, and returns the new state with any errors and warnings.
    pub(crate) async fn apply(
        &self,
        prior: &Value,
        planned: &Value,
        config: &Value,
    ) -> (Value, Vec<Diagnostic>) {
        let (op, result) = if planned.is_null() {
            let op = self.begin("delete", prior);
            let result = self.resource.delete(&op, prior).await.map(|()| Value::Null);
            (op, result)
        } else {
            let op = self.begin(if prior.is_null() { "create" } else { "update" }, planned);
            let observed = if prior.is_null() {
                self.create(&op, planned, config).await
            } else if self.schema.changes_cluster(prior, planned) {
                self.resource.update(&op, prior, planned, config).await
            } else {
                Ok(Value::Null)
            };
            (op, observed.map(|observed| self.schema.resolve(planned, &observed)))
        };

        let mut diagnostics = op.warnings.take();
        let state = result.unwrap_or_else(|error| {
            diagnostics.push(error);
            self.after_failure(&op, prior, planned)
        });
        self.track(prior, &state);
        (state, diagnostics)
    }

    async fn create(&self, op: &Operation<'_>, planned: &Value, config: &Value) -> Result<Value> {
        // Check that the name is free. If a write then gets no answer and an object with this name
        // exists, it must be the one that the write has created.
        if self.resource.claims_name()
            && let Some(existing) = self.resource.read(op, planned).await?
        {
            let kind = self.schema.name;
            let id = existing.text("id");
            let message = format!("A {kind} with the id `{id}` exists already.");
            return Err(Error::new(ErrorKind::Refused(Reason::AlreadyExists), message).into());
        }
        self.resource.create(op, planned, config).await
    }

    /// Returns the state that a failed apply leaves.
    fn after_failure(&self, op: &Operation<'_>, prior: &Value, planned: &Value) -> Value {
        match (op.progress.take(), prior.is_null()) {
            (Some(observed), true) => self.schema.refresh(planned, &observed),
            (Some(observed), false) => self.schema.refresh(prior, &observed),
            (None, true) if op.is_uncertain() && self.resource.claims_name() => {
                self.schema.refresh(planned, &Value::Null)
            }
            (None, _) => prior.clone(),
        }
    }
}

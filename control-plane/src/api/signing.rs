//! The signing keys of projects. A private key is in the clear only here, while it signs.

use tonic::{Status, Streaming};
use towline_attest::{STATEMENT_MAX, SigningKey};
use towline_control_core::{Answer, Caller, Request, SupplyChainAnswer, SupplyChainRequest};
use towline_proto::v1;

use super::Service;
use super::operator::internal;
use crate::sealing::Sealer;

/// Returns the name under which a key is sealed. No secret has such a name.
fn sealed_name(key: &v1::SigningKey) -> String {
    format!("signing key {}", key.id)
}

fn generate(sealer: &Sealer, project: &str) -> Result<v1::SigningKey, Status> {
    let value = SigningKey::generate().map_err(internal)?;
    let public = SigningKey::from_pkcs8(&value).map_err(internal)?.public_key();
    let project = project.to_owned();
    let id = public.id();
    let public_der = public.to_der();
    let key = v1::SigningKey { project, id, public_der, ..Default::default() };

    let mut secret = v1::SecretSpec { value, ..Default::default() };
    sealer
        .seal((&key.project, &sealed_name(&key)), &mut secret, &[])
        .map_err(|_| Status::internal("the signing key could not be encrypted"))?;
    Ok(v1::SigningKey { sealed: secret.sealed, ..key })
}

/// Takes the sealed part out of a key, and opens it.
fn open(sealer: &Sealer, key: &mut v1::SigningKey) -> Result<SigningKey, Status> {
    let sealed = std::mem::take(&mut key.sealed);
    let mut secret = v1::SecretSpec { sealed, ..Default::default() };
    let opened = sealer.open((&key.project, &sealed_name(key)), &mut secret).ok();
    opened.and_then(|()| SigningKey::from_pkcs8(&secret.value).ok()).ok_or_else(|| {
        Status::failed_precondition(
            "the signing key is damaged, or `token.key` is of another cluster: rotate the key",
        )
    })
}

impl Service {
    pub(super) async fn signing_keys(
        &self,
        caller: &Caller,
        list: v1::ListSigningKeysRequest,
    ) -> Result<v1::SigningKeys, Status> {
        let read = SupplyChainRequest::ListKeys(list.project);
        if list.create {
            self.existing_or_first_keys(caller, read).await
        } else {
            self.read_keys(caller, read).await
        }
    }

    pub(super) async fn rotate_key(
        &self,
        caller: &Caller,
        rotate: v1::RotateSigningKeyRequest,
    ) -> Result<v1::SigningKeys, Status> {
        let read = SupplyChainRequest::ListKeys(rotate.project.clone());
        let project = self.read_keys(caller, read.clone()).await?.project;
        let key = generate(&self.keys.sealer().map_err(internal)?, &project)?;
        let request = Request::SupplyChain(SupplyChainRequest::RotateKey(rotate, key));
        self.core.request(caller.clone(), request).await?;
        self.read_keys(caller, read).await
    }

    /// Signs a statement that a node sends in parts. The node is authorized before the rest is read.
    pub(super) async fn sign(
        &self,
        caller: &Caller,
        mut parts: Streaming<v1::SignStatementRequest>,
    ) -> Result<v1::SignStatementResponse, Status> {
        let first = parts.message().await?.unwrap_or_default();
        let v1::SignStatementRequest { actor, digest, mut statement } = first;
        let read = SupplyChainRequest::KeyFor(actor.unwrap_or_default(), digest);
        let keys = self.existing_or_first_keys(caller, read).await?;
        let project_created_ms = keys.project_created_ms;
        let mut key = keys.keys.into_iter().next().unwrap_or_default();

        while let Some(part) = parts.message().await? {
            statement.extend(part.statement);
            if statement.len() > STATEMENT_MAX {
                let limit = STATEMENT_MAX >> 20;
                return Err(Status::invalid_argument(format!("a statement exceeds {limit} MiB")));
            }
        }

        // A statement can be large, so sign it outside the runtime's worker threads.
        let private = open(&self.keys.sealer().map_err(internal)?, &mut key)?;
        let signed = tokio::task::spawn_blocking(move || private.sign_statement(&statement)).await;
        let signature = signed.ok().and_then(Result::ok);
        let signature = signature.ok_or_else(|| Status::internal("signing failed"))?;
        Ok(v1::SignStatementResponse { signature, key: Some(key), project_created_ms })
    }

    async fn existing_or_first_keys(
        &self,
        caller: &Caller,
        read: SupplyChainRequest,
    ) -> Result<v1::SigningKeys, Status> {
        let existing = self.read_keys(caller, read.clone()).await?;
        if !existing.keys.is_empty() {
            return Ok(existing);
        }

        let key = generate(&self.keys.sealer().map_err(internal)?, &existing.project)?;
        let request = Request::SupplyChain(SupplyChainRequest::AddFirstKey(key));
        self.core.request(caller.clone(), request).await?;
        self.read_keys(caller, read).await
    }

    async fn read_keys(
        &self,
        caller: &Caller,
        read: SupplyChainRequest,
    ) -> Result<v1::SigningKeys, Status> {
        match self.core.request(caller.clone(), Request::SupplyChain(read)).await? {
            Answer::SupplyChain(SupplyChainAnswer::Keys(keys)) => Ok(keys),
            _ => Err(Status::internal("the core did not return keys")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_opens_only_for_its_project_and_cluster() {
        let sealer = Sealer::new(&[1; 32], &[2; 32]).unwrap();
        let key = generate(&sealer, "web").unwrap();
        let mut opened = key.clone();
        assert_eq!(open(&sealer, &mut opened).unwrap().public_key().to_der(), key.public_der);
        assert!(opened.sealed.is_empty());

        let mut moved = v1::SigningKey { project: "other".into(), ..key.clone() };
        assert!(open(&sealer, &mut moved).is_err());
        let other = Sealer::new(&[3; 32], &[2; 32]).unwrap();
        assert!(open(&other, &mut key.clone()).unwrap_err().message().contains("rotate the key"));
    }
}

//! Builds an image's statements, has the control plane sign them, and attaches them.
//!
//! The control plane signs any statement that a node sends. Only this module builds them, so a
//! client cannot obtain a signature for a provenance or an SBOM of its own making.

use serde_json::{Value, json};
use towline_attest::{Bundle, PublicKey, STATEMENT_MAX, Statement, Verdict, check, predicate};
use towline_images::artifact::Writer;
use towline_images::{Digest, referrers};
use towline_proto::v1::{AttestImage, Attested, ClientResultKind, StreamErrorCode};

use super::verify::trusted;
use super::{Change, Recorded, blocking, parse, read, update};
use crate::error::chain;
use crate::gates::Refused;
use crate::image::access::ImageAccess;
use crate::image::{Images, provenance};

/// Maximum size of a client's result, in bytes.
const RESULT_MAX: usize = 256 << 10;
/// Maximum number of a client's results in one request.
const RESULTS_MAX: usize = 2;
/// Maximum length of an image's name.
const NAME_MAX: usize = 1024;

/// One request to attest an image.
pub(super) struct Attest<'a> {
    pub(super) images: &'a Images,
    pub(super) access: &'a ImageAccess,
    pub(super) image: Digest,
    pub(super) on_stage: &'a (dyn Fn(&str) + Sync),
}

/// A signed statement.
struct SignedStatement {
    predicate_type: String,
    key_id: String,
    bundle: Vec<u8>,
}

/// The project whose key has signed.
struct Project {
    name: String,
    created_ms: u64,
}

impl Attest<'_> {
    pub(super) async fn run(
        &self,
        request: AttestImage,
        mut recorded: Recorded,
    ) -> Result<Attested, Refused> {
        let mut predicates = self.results(&request)?;
        let digest = self.image.to_string();

        // The first signature tells in which project the image is attested.
        (self.on_stage)("signing");
        let first = statement(&request.name, &digest, predicate::SIGNATURE, &json!({}));
        let (signature, project) = self.sign(first).await?;

        if request.provenance {
            predicates.push((predicate::PROVENANCE, self.provenance(&project).await?));
        }

        // A node without Syft attests the rest, and tells the client what is missing.
        let mut omitted = Vec::new();
        if request.sbom {
            let scanner = self.images.scanner();
            let store = self.images.store();
            match scanner.sbom(store, self.image, &request.name, self.on_stage).await {
                Ok(sbom) => predicates
                    .extend([(predicate::CYCLONEDX, sbom.cyclonedx), (predicate::SPDX, sbom.spdx)]),
                Err(error) if error.is_unavailable() => {
                    omitted.push(format!("the SBOM was left out: {}", chain(&error)));
                }
                Err(error) => {
                    let why = format!("could not create the SBOM: {}", chain(&error));
                    return Err(Refused::new(StreamErrorCode::Internal, why));
                }
            }
        }

        (self.on_stage)("signing");
        let mut statements: Vec<_> = predicates
            .into_iter()
            .map(|(kind, value)| statement(&request.name, &digest, kind, &value))
            .collect();
        recorded.keys.retain(|other| other.project == project.name);

        // Statements that only a retired key has signed are signed again, unless they are new
        // anyway.
        if request.resign {
            for (kind, statement) in self.retired(&recorded).await? {
                if kind != predicate::SIGNATURE && statements.iter().all(|new| new.0 != kind) {
                    statements.push((kind, statement));
                }
            }
        }

        let mut signed = vec![signature];
        for statement in statements {
            signed.push(self.sign(statement).await?.0);
        }

        let attested = Attested {
            key_id: signed[0].key_id.clone(),
            predicate_types: signed.iter().map(|new| new.predicate_type.clone()).collect(),
            omitted,
        };
        self.attach(signed, recorded, request.replace).await?;
        Ok(attested)
    }

    /// Validates the request, and labels the client's results as such.
    fn results(&self, request: &AttestImage) -> Result<Vec<(&'static str, Value)>, Refused> {
        if request.name.len() > NAME_MAX {
            return Err(invalid("the image's name is too long"));
        }

        let results = &request.results;
        if results.len() > RESULTS_MAX || results.iter().any(|it| it.json.len() > RESULT_MAX) {
            let kib = RESULT_MAX >> 10;
            let why = format!("an attestation is limited to {RESULTS_MAX} results of {kib} KiB");
            return Err(Refused::new(StreamErrorCode::Limit, why));
        }

        let mut labelled = Vec::new();
        for result in results {
            let kind = match result.kind() {
                ClientResultKind::Hardening => predicate::HARDENING,
                ClientResultKind::Rebase => predicate::REBASE,
                ClientResultKind::Unspecified => return Err(invalid("unknown kind of result")),
            };
            let value = serde_json::from_str(&result.json).ok().filter(Value::is_object);
            let value = value.ok_or_else(|| invalid("a result must be a JSON object"))?;
            let user = &self.access.actor.name;
            labelled.push((kind, json!({ "reportedBy": "client", "user": user, "result": value })));
        }
        Ok(labelled)
    }

    /// Returns the provenance that this node recorded when the project saved the image.
    async fn provenance(&self, project: &Project) -> Result<Value, Refused> {
        let image = self.image;
        let mut owners = vec![project.name.clone()];
        // An operator may have saved another project's sandbox.
        if self.access.actor.operator {
            owners.push(String::new());
        }
        let stored = blocking(self.images.store(), move |store| {
            Ok(owners.iter().find_map(|owner| store.origin(&image, owner)))
        });
        let stored = stored.await?.and_then(|bytes| serde_json::from_slice(&bytes).ok());

        // Provenance from before the project's creation belongs to a deleted project of the same name.
        let own = stored.filter(|stored| provenance::saved_ms(stored) >= project.created_ms);
        own.ok_or_else(|| {
            Refused::new(StreamErrorCode::NotFound, "this node did not save the image")
        })
    }

    /// Returns the types and statements that the project's retired keys have signed, newest first.
    async fn retired(&self, recorded: &Recorded) -> Result<Vec<(String, Vec<u8>)>, Refused> {
        let store = self.images.store();
        let listed = recorded.referrers(self.access, store, self.image).await?;
        let image = self.image.to_string();
        let keys = trusted(&recorded.keys);
        blocking(store, move |store| {
            let bundles: Vec<Bundle> = read(store, &listed)?.iter().flat_map(parse).collect();
            let verdicts: Vec<_> =
                bundles.iter().map(|it| (it, check(it, &image, &keys))).collect();

            // A type that a current key has signed needs no new signature.
            let valid = verdicts.iter().filter(|(_, verdict)| matches!(verdict, Verdict::Valid(_)));
            let current_types: Vec<_> = valid.map(|(bundle, _)| bundle.predicate_type()).collect();

            let mut statements = Vec::new();
            for (bundle, verdict) in verdicts.iter().rev() {
                if matches!(verdict, Verdict::Retired(_))
                    && !current_types.contains(&bundle.predicate_type())
                    && let Some(statement) = bundle.statement()
                {
                    statements.push((bundle.predicate_type().to_owned(), statement.to_vec()));
                }
            }
            Ok(statements)
        })
        .await
    }

    async fn sign(
        &self,
        (predicate_type, statement): (String, Vec<u8>),
    ) -> Result<(SignedStatement, Project), Refused> {
        if statement.len() > STATEMENT_MAX {
            let name = predicate::name(&predicate_type);
            let mib = STATEMENT_MAX >> 20;
            let why = format!("the {name} exceeds the limit of {mib} MiB");
            return Err(Refused::new(StreamErrorCode::Limit, why));
        }

        let signed = self.access.sign(&self.image.to_string(), &statement).await?;
        let key = signed.key.unwrap_or_default();
        let public = PublicKey::from_der(&key.public_der).map_err(|error| {
            Refused::new(StreamErrorCode::Internal, format!("the project's key is {error}"))
        })?;
        let bundle = Bundle::encode(&statement, &signed.signature, &public);
        let project = Project { name: key.project, created_ms: signed.project_created_ms };
        Ok((SignedStatement { predicate_type, key_id: public.id(), bundle }, project))
    }

    /// Stores the bundles in place of those of the same types that the recorded keys have signed.
    async fn attach(
        &self,
        signed: Vec<SignedStatement>,
        recorded: Recorded,
        replace: bool,
    ) -> Result<(), Refused> {
        let ids: Vec<_> = trusted(&recorded.keys).iter().map(|trusted| trusted.key.id()).collect();
        let mut superseded = Vec::new();
        for new in &signed {
            superseded.extend(ids.iter().map(|id| (new.predicate_type.clone(), id.clone())));
        }

        let store = self.images.store();
        let image = self.image;
        let stored = blocking(store, move |store| {
            let mut writer = Writer::new(store)?;
            let mut added = Vec::new();
            for SignedStatement { predicate_type, key_id, bundle } in &signed {
                let label = (predicate_type.as_str(), key_id.as_str());
                added.push(referrers::add_bundle((store, &mut writer), &image, label, bundle)?);
            }
            Ok((added, writer))
        });
        // The writer blocks garbage collection until the index leads to its blobs.
        let (added, _writer) = stored.await?;
        update(self.access, store, (image, recorded), &Change { added, superseded, replace }).await
    }
}

/// Returns the predicate type and the encoded statement about an image.
fn statement(name: &str, digest: &str, kind: &str, predicate: &Value) -> (String, Vec<u8>) {
    (kind.to_owned(), Statement::encode(name, digest, kind, predicate))
}

fn invalid(why: &str) -> Refused {
    Refused::new(StreamErrorCode::Invalid, why)
}

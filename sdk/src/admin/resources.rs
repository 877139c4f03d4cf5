//! The declarative API: gets, lists, puts and deletes resources, with optimistic concurrency.

use towline_proto::ids::SandboxId;
use towline_proto::reason::Reason;
use towline_proto::v1::{self, ResourceKind, resource, resource_spec};

use crate::projects::Selection;
use crate::rpc::call;
use crate::session::new_key;
use crate::{Admin, Error, ErrorKind, Result};

/// The precondition of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expect {
    /// The resource does not exist. Otherwise the reason is [`Reason::AlreadyExists`].
    Absent,
    /// The resource has this [`Object::version`]. Otherwise the reason is [`Reason::Conflict`], or
    /// [`Reason::NotFound`] if it is gone.
    Version(u64),
    /// No precondition.
    Any,
}

impl Expect {
    fn version(self) -> Option<u64> {
        match self {
            Self::Absent => Some(0),
            Self::Version(version) => Some(version),
            Self::Any => None,
        }
    }
}

/// The name of a resource.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResourceName {
    /// For an image, the project that owns the name, or empty if it is shared. For a policy or a
    /// secret, its project, or empty for the caller's. Otherwise empty.
    pub project: String,
    /// The name, or the id of a join token or a sandbox.
    pub name: String,
}

impl ResourceName {
    /// Returns the name of a project's image, policy or secret.
    pub fn in_project(project: impl Into<String>, name: impl Into<String>) -> Self {
        Self { project: project.into(), name: name.into() }
    }

    fn into_id<K: Kind>(mut self, selection: &Selection) -> v1::ResourceId {
        match K::KIND {
            ResourceKind::Policy | ResourceKind::Secret if self.project.is_empty() => {
                self.project = selection.field();
            }
            ResourceKind::Sandbox => self.name = selection.qualify::<SandboxId>(&self.name),
            _ => {}
        }
        v1::ResourceId { kind: K::KIND.into(), name: self.name, project: self.project }
    }
}

impl From<&str> for ResourceName {
    fn from(name: &str) -> Self {
        Self::in_project("", name)
    }
}

impl From<&String> for ResourceName {
    fn from(name: &String) -> Self {
        name.as_str().into()
    }
}

/// A kind of resource, identified by the type of its spec.
pub trait Kind: Sized {
    /// The part of the resource that the cluster reports.
    type Status;
    /// The kind on the wire.
    const KIND: ResourceKind;

    /// Wraps the spec for a request.
    fn into_spec(self) -> resource_spec::Kind;
    /// Unwraps a spec and a status, if they are of this kind.
    fn from_parts(
        spec: resource_spec::Kind,
        status: resource::Status,
    ) -> Option<(Self, Self::Status)>;
}

macro_rules! kinds {
    ($($kind:ident: $spec:ty => $variant:ident($status:ty),)+) => {$(
        impl Kind for $spec {
            type Status = $status;
            const KIND: ResourceKind = ResourceKind::$kind;

            fn into_spec(self) -> resource_spec::Kind {
                resource_spec::Kind::$kind(self)
            }

            fn from_parts(
                spec: resource_spec::Kind,
                status: resource::Status,
            ) -> Option<(Self, $status)> {
                match (spec, status) {
                    (resource_spec::Kind::$kind(spec), resource::Status::$variant(status)) => {
                        Some((spec, status))
                    }
                    _ => None,
                }
            }
        }
    )+};
}

kinds! {
    Project: v1::ProjectSpec => Project(v1::Project),
    Quota: v1::Amounts => Project(v1::Project),
    User: v1::UserSpec => User(v1::UserStatus),
    Pool: v1::PoolSpec => Pool(v1::PoolStatus),
    Node: v1::NodeSpec => Node(v1::Node),
    Token: v1::TokenSpec => Token(v1::Token),
    Image: v1::ImageSpec => Image(v1::Image),
    Sandbox: v1::SandboxSettings => Sandbox(v1::Sandbox),
    Policy: v1::PolicySpec => Policy(v1::PolicyStatus),
    Secret: v1::SecretSpec => Secret(v1::SecretStatus),
}

/// A resource, as read or written.
#[derive(Debug, Clone, PartialEq)]
pub struct Object<K: Kind> {
    /// The name by which it was requested.
    pub name: String,
    /// As in [`ResourceName`].
    pub project: String,
    /// A digest of the spec. 0 for a pool that exists only because nodes name it.
    pub version: u64,
    /// The part that callers set.
    pub spec: K,
    /// The part that the cluster reports.
    pub status: K::Status,
}

impl<K: Kind> TryFrom<v1::Resource> for Object<K> {
    type Error = Error;

    fn try_from(resource: v1::Resource) -> Result<Self> {
        let v1::Resource { id, version, spec, status } = resource;
        let parts = spec.and_then(|spec| K::from_parts(spec.kind?, status?));
        let (spec, status) = parts
            .ok_or_else(|| Error::protocol("the control plane sent a resource of another kind"))?;
        let v1::ResourceId { name, project, .. } = id.unwrap_or_default();
        Ok(Self { name, project, version, spec, status })
    }
}

impl Admin {
    /// Returns a resource, if it exists and is visible to the caller.
    pub async fn get<K: Kind>(&self, name: impl Into<ResourceName>) -> Result<Option<Object<K>>> {
        match call!(self.control_plane(), get_resource, name.into().into_id::<K>(&self.selection))
            .await
        {
            Err(error) if error.kind() == ErrorKind::Refused(Reason::NotFound) => Ok(None),
            resource => resource?.try_into().map(Some),
        }
    }

    /// Lists the projects, quotas, users, pools or ceilings that are visible to the caller, or the
    /// policies or secrets of the caller's project, by name.
    pub async fn list<K: Kind>(&self) -> Result<Vec<Object<K>>> {
        let request =
            v1::ListResourcesRequest { kind: K::KIND.into(), project: self.selection.field() };
        let response = call!(self.control_plane(), list_resources, request).await?;
        response.resources.into_iter().map(Object::try_from).collect()
    }

    /// Creates a resource, or replaces its whole spec.
    pub async fn put<K: Kind>(
        &self,
        name: impl Into<ResourceName>,
        spec: K,
        expect: Expect,
    ) -> Result<Object<K>> {
        let request = v1::PutResourceRequest {
            idempotency_key: new_key(),
            id: Some(name.into().into_id::<K>(&self.selection)),
            spec: Some(v1::ResourceSpec { kind: Some(spec.into_spec()) }),
            expect_version: expect.version(),
        };
        call!(self.control_plane(), put_resource, request).await?.try_into()
    }

    /// Deletes a resource. Fails with [`Reason::InUse`] while others depend on it.
    pub async fn delete<K: Kind>(
        &self,
        name: impl Into<ResourceName>,
        expect: Expect,
    ) -> Result<()> {
        let request = v1::DeleteResourceRequest {
            idempotency_key: new_key(),
            id: Some(name.into().into_id::<K>(&self.selection)),
            expect_version: expect.version(),
            allow_self: false,
        };
        call!(self.control_plane(), delete_resource, request).await.map(drop)
    }
}

//! The requests about signing keys, attestations and scans, and their responses.

use towline_proto::v1;

/// A request about the supply chain.
#[derive(Debug, Clone, PartialEq)]
pub enum SupplyChainRequest {
    /// Lists the keys of a project, by default the caller's, without their private parts.
    ListKeys(Option<String>),
    /// Reads the key with which a node signs for a person, with its sealed private part.
    KeyFor(v1::ImageActor, String),
    /// Adds a key that the driver generated, unless its project has one.
    AddFirstKey(v1::SigningKey),
    /// Replaces a project's key with one that the driver generated.
    RotateKey(v1::RotateSigningKeyRequest, v1::SigningKey),
    /// Replaces the attestation index of an image.
    SetAttestations(v1::SetAttestationsRequest),
    /// Gets an image's attestations and findings.
    GetImage(v1::GetImageTrustRequest),
    /// Lists one page of images with their overdue findings.
    ListImages(v1::ListImageTrustRequest),
    /// Gets the vulnerability database.
    GetDatabase,
    /// Replaces the vulnerability database.
    SetDatabase(v1::SetScanDatabaseRequest),
    /// Records a node's scan of an image.
    ReportScan(v1::ReportScanRequest),
    /// Turns the refresh of the vulnerability database on or off.
    SetRefresh(v1::SetDatabaseRefreshRequest),
    /// Records a node's attempt to refresh the vulnerability database.
    ReportRefresh(v1::ReportDatabaseRefreshRequest),
}

/// The response to a [`SupplyChainRequest`] that reads.
#[derive(Debug, Clone, PartialEq)]
pub enum SupplyChainAnswer {
    /// The keys of one project.
    Keys(v1::SigningKeys),
    /// One image.
    Image(Box<v1::GetImageTrustResponse>),
    /// One page of images.
    Images(v1::ListImageTrustResponse),
    /// The vulnerability database.
    Database(v1::ScanDatabaseStatus),
}

impl SupplyChainRequest {
    /// Returns whether the request reads what all users of a project can see.
    pub(crate) fn reads_project(&self) -> bool {
        matches!(
            self,
            Self::ListKeys(_) | Self::GetImage(_) | Self::ListImages(_) | Self::GetDatabase
        )
    }
}

//! Limits on untrusted images. Each is far above the needs of real images.

/// Maximum size of a manifest, index or config, in bytes.
pub const DOCUMENT_MAX: u64 = 4 << 20;
/// Maximum number of layers in an image.
pub const LAYERS_MAX: usize = 128;
/// Maximum number of layer disks of an image, because a microVM has few disk slots. Further layers
/// are squashed into the last disk.
pub const LAYER_DISKS_MAX: usize = 16;
/// Maximum number of blobs in an archive. Allows for several platforms and their attestations.
pub const BLOBS_MAX: usize = 4096;
/// Maximum size of an archive, and of an image's uncompressed layers, in bytes.
pub const IMAGE_BYTES_MAX: u64 = 64 << 30;
/// Maximum number of entries in all layers of an image.
pub const ENTRIES_MAX: u64 = 2_000_000;
/// Uncompressed size up to which a layer is accepted at any compression ratio.
pub const RATIO_FLOOR: u64 = 256 << 20;
/// Maximum compression ratio of a layer or archive larger than [`RATIO_FLOOR`]. System images have
/// ratios of 2 to 5. Runs of zeros in a layer do not count, because they take no space on its disk.
pub const RATIO_MAX: u64 = 200;
/// Maximum size of a PAX or GNU extension header, in bytes.
pub const EXTENSION_MAX: u64 = 1 << 20;
/// Maximum length of a path in a layer, as on Linux.
pub const PATH_MAX: usize = 4095;
/// Maximum length of a path component, as on Linux.
pub const NAME_MAX: usize = 255;
/// Maximum number of extended attributes of an entry.
pub const XATTRS_MAX: usize = 64;
/// Maximum size of an extended attribute's value, as on Linux.
pub const XATTR_VALUE_MAX: usize = 64 << 10;
/// Free disk space that an import must leave, in MiB.
pub const SPACE_LEFT_MIB: u64 = 64;

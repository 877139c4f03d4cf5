//! Writes a kernel archive from a Debian package. The same package gives the same archive.
//!
//! The archive is a root directory as `make tar-pkg` writes it, with `boot/` and `lib/modules/`,
//! plus the files that the GPL requires: `COPYING`, `copyright` and `SOURCE`.

use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use super::contents::KernelSource;
use super::error::failed;
use super::modules::{ModuleSelection, write};
use super::parts::{field, name_and_version};
use super::{KernelError, archive, file_digest, package, temporary_dir};

/// The licence's text. Debian's packages refer to this file instead of including it.
const GPL: &str = "/usr/share/common-licenses/GPL-2";
/// Higher levels take minutes for a few percent.
const ZSTD_LEVEL: i32 = 12;

/// Writes a kernel archive to `output`, and returns the kernel's release. Without `deb`, it
/// downloads Debian's cloud kernel with apt.
pub fn pack(
    output: &Path,
    deb: Option<&Path>,
    progress: &dyn Fn(&str),
) -> Result<String, KernelError> {
    let dir = output.parent().filter(|dir| *dir != Path::new("")).unwrap_or(Path::new("."));
    // Create the file first, so that an unwritable place is noticed before the download.
    let file = tempfile::NamedTempFile::new_in(dir).map_err(failed("create a file in", dir))?;

    let work = temporary_dir()?;
    let deb = match deb {
        Some(deb) => deb.to_owned(),
        None => package::download(work.path(), progress)?,
    };

    progress("packing the guest kernel");
    let root = work.path().join("root");
    let release = stage(&deb, work.path(), &root)?;
    write_archive(&root, file.as_file()).map_err(failed("write", output))?;
    file.persist(output).map_err(|error| failed("write", output)(error.error))?;
    Ok(release)
}

/// Writes the files under `root` to a compressed archive that everybody may read.
fn write_archive(root: &Path, file: &File) -> io::Result<()> {
    let mut encoder = zstd::Encoder::new(file, ZSTD_LEVEL)?;
    encoder.include_checksum(true)?;
    encoder.long_distance_matching(true)?;

    let mut builder = tar::Builder::new(encoder);
    append(&mut builder, root, Path::new(""))?;
    builder.into_inner()?.finish()?.sync_all()?;
    file.set_permissions(Permissions::from_mode(0o644))
}

/// Writes the archive's files under `root`, and returns the kernel's release.
fn stage(deb: &Path, work: &Path, root: &Path) -> Result<String, KernelError> {
    let source = KernelSource::open(deb)?;
    let mut packages = Vec::new();
    for file in source.files() {
        let control = archive::control(file).map_err(failed("read the control file of", file))?;
        packages.push((control, file_digest(file).map_err(failed("read", file))?));
    }
    let (names, notice) = source_notice(&packages).ok_or_else(|| {
        let problem = "its control file has no `Package` or `Version`".into();
        KernelError::Package { package: deb.display().to_string(), problem }
    })?;

    let unpacked = work.join("unpacked");
    let contents = source.unpack(&unpacked)?;
    let release = &contents.release;
    write(&root.join("SOURCE"), notice.as_bytes())?;

    // Of a split kernel's packages, only one has the file.
    let docs = unpacked.join("usr/share/doc");
    let copyrights: Vec<_> = names.iter().map(|name| docs.join(name).join("copyright")).collect();
    let copyright = copyrights.iter().find(|path| path.exists()).unwrap_or(&copyrights[0]);
    for (from, to) in [(copyright.as_path(), "copyright"), (Path::new(GPL), "COPYING")] {
        write(&root.join(to), &fs::read(from).map_err(failed("read", from))?)?;
    }

    write(&root.join(format!("boot/vmlinux-{release}")), &contents.vmlinux)?;
    if let Some(config) = &contents.config {
        write(&root.join(format!("boot/config-{release}")), config.as_bytes())?;
    }
    contents.stage_modules(ModuleSelection::ForGuests, root)?;
    Ok(contents.release)
}

/// Returns the names of a kernel's packages and the notice that names their source. Each package
/// is given as its control file and its digest.
pub(super) fn source_notice(packages: &[(String, String)]) -> Option<(Vec<&str>, String)> {
    let mut names = Vec::new();
    let mut binaries = Vec::new();
    for (control, digest) in packages {
        let name = field(control, "Package")?;
        let version = field(control, "Version")?;
        names.push(name);
        binaries.push(format!("Binary package: {name} {version}\nSHA-256:        {digest}"));
    }
    let binaries = binaries.join("\n");

    // The source package of a signed kernel holds only signatures, and `Built-Using` has the rest.
    let source =
        ["Built-Using", "Source", "Package"].iter().find_map(|key| first_field(packages, key))?;
    let (source, source_version) = name_and_version(source.split(',').next()?);
    let source_version = source_version.or_else(|| first_field(packages, "Version"))?;

    let notice = format!(
        "This archive holds the Linux kernel and some of its modules, decompressed but otherwise\n\
         unchanged, from a Debian package. They are licensed under the GNU General Public License,\n\
         version 2: see the files COPYING and copyright.\n\
         \n\
         {binaries}\n\
         Source package: {source} {source_version}\n\
         \n\
         To get the complete source, run `apt-get source {source}={source_version}` on Debian.\n\
         Debian's snapshot archive keeps the versions that its mirrors have replaced.\n"
    );
    Some((names, notice))
}

/// Returns a field from the first control file that has it.
fn first_field<'a>(packages: &'a [(String, String)], key: &str) -> Option<&'a str> {
    packages.iter().find_map(|(control, _)| field(control, key))
}

/// Appends the files of a directory in name order, without their owners and times.
fn append(builder: &mut tar::Builder<impl Write>, root: &Path, dir: &Path) -> io::Result<()> {
    let mut entries = fs::read_dir(root.join(dir))?.collect::<io::Result<Vec<_>>>()?;
    entries.sort_by_key(fs::DirEntry::file_name);
    for entry in entries {
        let name = dir.join(entry.file_name());
        let meta = entry.metadata()?;
        if meta.is_dir() {
            append(builder, root, &name)?;
            continue;
        }
        let mut header = tar::Header::new_gnu();
        header.set_metadata_in_mode(&meta, tar::HeaderMode::Deterministic);
        builder.append_data(&mut header, name, File::open(entry.path())?)?;
    }
    Ok(())
}

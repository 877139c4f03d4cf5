//! Findings in published files do not count, and every other finding does.

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use md5::Md5;
use sha2::{Digest as _, Sha256, Sha512};
use towline_proto::v1::{FileType, LayerEntry};

use super::Scan;
use crate::fixture::{Layer, gzip};
use crate::layer::listing::Lower;
use crate::save::entry::Order;
use crate::save::files::Files;
use crate::save::{ScanTerms, Settings};
use crate::secrets::Finding;
use crate::secrets::tests::random::Random;

/// A scan that takes files in any order.
#[derive(Default)]
pub(super) struct Sandbox {
    pub(super) scan: Scan,
    files: Files,
}

impl Sandbox {
    pub(super) fn file(&mut self, path: &[u8], content: &[u8]) {
        let r#type = FileType::Regular.into();
        let size = content.len() as u64;
        let entry = LayerEntry { path: path.into(), r#type, size, ..LayerEntry::default() };
        self.files.add(path, &Order::default().header(&entry).unwrap());
        self.scan.file(&[b"/", path].concat());
        content.chunks(512 << 10).for_each(|chunk| self.scan.data(chunk));
        self.scan.end_of_file();
    }

    /// Returns the findings that count, of the files since the last call.
    pub(super) fn take_findings(&mut self) -> Vec<Finding> {
        self.scan.judge(&self.files);
        std::mem::take(&mut self.scan.refused)
    }
}

/// Returns the paths of the files that are refused.
fn refused(files: &[(&str, &[u8])]) -> Vec<String> {
    let mut sandbox = Sandbox::default();
    sandbox.files.base.set(b"base/m.py", Lower::Other);
    files.iter().for_each(|(path, content)| sandbox.file(path.as_bytes(), content));
    let path = |finding: Finding| String::from_utf8(finding.path).unwrap();
    let mut paths: Vec<String> = sandbox.take_findings().into_iter().map(path).collect();
    paths.dedup();
    paths
}

fn secret(seed: u64) -> Vec<u8> {
    format!("\npassword = \"{}\"\n", Random::new(seed).alnum(24)).into_bytes()
}

fn record(content: &[u8], more: &str) -> Vec<u8> {
    let digest = URL_SAFE_NO_PAD.encode(Sha256::digest(content));
    format!("\"p/a,b.py\",sha256={digest},{}\r\n{more}", content.len()).into_bytes()
}

const RECORD: &str = "p-1.dist-info/RECORD";
const INSTALLED: &str = "p-1.dist-info/INSTALLER,sha256=,4\r\n";

/// Returns the content and the index entry of a file in npm's cache.
fn cached(key: &str, content: Vec<u8>) -> Vec<(&'static str, Vec<u8>)> {
    let digest = STANDARD.encode(Sha512::digest(&content));
    let index = format!("\n0\t{{\"key\":\"{key}\",\"integrity\":\"sha512-{digest}\"}}");
    vec![(".npm/_cacache/content-v2/sha512/a", content), (".npm/_cacache/index-v5/b", index.into())]
}

const DOWNLOAD: &str = "make-fetch-happen:request-cache:https://registry.example/p";

fn tarball(content: &[u8]) -> Vec<u8> {
    gzip(&Layer::new().file("package/key", 0o644, content).finish())
}

/// Returns the refusals among a file, an altered copy and a neighbour, with evidence around them.
fn refused_with(evidence: &[(&str, Vec<u8>)]) -> Vec<String> {
    let shipped = secret(1);
    let planted = secret(2);
    let appended = [&shipped[..], &planted].concat();
    let files = [("p/shipped", &shipped[..]), ("p/appended", &appended), ("p/new", &planted)];
    let evidence: Vec<_> = evidence.iter().map(|(path, content)| (*path, &content[..])).collect();
    let found = refused(&[&evidence[..], &files].concat());
    assert_eq!(found, refused(&[&files[..], &evidence].concat()));
    found
}

#[test]
fn only_the_exact_content_of_a_published_file_is_exempt() {
    let md5sums = format!("{}  p/shipped\n", hex::encode(Md5::digest(secret(1))));
    let paths =
        format!(r#"{{"paths":[{{"sha256":"{}"}},{{}}]}}"#, hex::encode(Sha256::digest(secret(1))));
    let name = hex::encode(Sha512::digest(secret(1)));
    let in_store = format!(".local/share/pnpm/store/v10/files/{}/{}", &name[..2], &name[2..]);
    for evidence in [
        vec![("env/conda-meta/p-1.json", format!(r#"{{"paths_data":{paths}}}"#).into_bytes())],
        vec![("conda/pkgs/p-1/info/paths.json", paths.into_bytes())],
        vec![(&in_store[..], secret(1))],
        vec![(RECORD, record(&secret(1), INSTALLED))],
        vec![("var/lib/dpkg/info/p:amd64.md5sums", md5sums.into_bytes())],
        cached(DOWNLOAD, tarball(&secret(1))),
    ] {
        assert_eq!(refused_with(&evidence), ["/p/appended", "/p/new"], "{}", evidence[0].0);
    }
}

#[test]
fn a_package_that_was_built_locally_is_not_published() {
    let local = format!("{INSTALLED}p-1.dist-info/direct_url.json,sha256=,50\r\n");
    for evidence in [
        vec![(RECORD, record(&secret(1), &local))],
        vec![(RECORD, record(&secret(1), ""))],
        vec![("p/RECORD", record(&secret(1), INSTALLED))],
        cached("pacote:tarball:file:/srv/app", tarball(&secret(1))),
    ] {
        assert_eq!(refused_with(&evidence), ["/p/shipped", "/p/appended", "/p/new"]);
    }
}

#[test]
fn metadata_in_npms_cache_is_exempt_while_it_matches_the_index() {
    let files = cached(DOWNLOAD, secret(1));
    let index = (files[1].0, &files[1].1[..]);
    assert_eq!(refused(&[(files[0].0, &secret(1)), index]), [""; 0]);
    assert_eq!(refused(&[(files[0].0, &secret(2)), index]).len(), 1);
}

#[test]
fn bytecode_is_exempt_if_its_source_is() {
    let source = secret(1);
    let record = record(&source, INSTALLED);
    let compiled = |size: usize, end: &[u8]| {
        let size = u32::try_from(size).unwrap().to_le_bytes();
        [b"\xa7\r\r\n\0\0\0\0\x07\0\0\0", &size[..], &source, end].concat()
    };
    let is_refused = |folder: &str, bytecode: &[u8]| {
        let path = format!("{folder}/__pycache__/m.cpython-311.pyc");
        let own = vec![b'#'; source.len()];
        let others = [("p/m.py", &source[..]), ("own/m.py", &own), (RECORD, &record)];
        !refused(&[&[(&path[..], bytecode)], &others[..]].concat()).is_empty()
    };
    for end in [&b"\xf3\x02\0\0\0ab"[..], b"r\x09\0\0\0"] {
        let intact = compiled(source.len(), end);
        assert!(!is_refused("p", &intact) && !is_refused("base", &intact));
        assert!(is_refused("own", &intact) && is_refused("orphan", &intact));
        assert!(is_refused("p", &compiled(source.len() + 1, end)));
        let appended = [intact, secret(2)].concat();
        assert!(is_refused("p", &appended) && is_refused("base", &appended));
    }
}

#[test]
fn a_file_that_exceeds_the_buffer_is_recognised() {
    const HOLE: usize = 65 << 20;
    let mut sandbox = Sandbox::default();
    sandbox.file(RECORD.as_bytes(), &record(&[vec![0; HOLE], secret(1)].concat(), INSTALLED));
    for (hole, findings) in [(HOLE as u64, 0), (1 << 40, 1)] {
        sandbox.scan.file(b"/p/large");
        sandbox.scan.zeros(hole);
        sandbox.scan.data(&secret(1));
        assert_eq!(sandbox.take_findings().len(), findings);
    }
}

#[test]
fn only_sources_from_an_index_are_exempt_in_the_cache_of_uv() {
    for (folder, findings) in [("pypi/p/1", 0), ("index/0a/p/1", 0), ("path/0a", 1), ("git/0a", 1)]
    {
        let path = format!(".cache/uv/sdists-v9/{folder}/id/src/tests/key");
        assert_eq!(refused(&[(&path, &secret(1))]).len(), findings, "{folder}");
    }
}

#[test]
fn a_hard_link_is_reported_under_the_name_in_its_package() {
    let mut sandbox = Sandbox::default();
    sandbox.file(b"store/v3/files/05/98", &secret(1));
    for name in ["/a/copy", "/app/node_modules/p/key", "/z/copy"] {
        sandbox.scan.link(name.into(), b"store/v3/files/05/98");
    }
    assert_eq!(sandbox.take_findings()[0].path, b"/app/node_modules/p/key");
}

#[test]
fn accepting_all_findings_does_not_accept_a_managed_value() {
    let terms = ScanTerms { accepts_findings: true, managed: vec![b"ordinary words".to_vec()] };
    let finish = |content: &[u8], value: &str| {
        let mut sandbox =
            Sandbox { scan: Scan::default().with_terms(&terms), ..Sandbox::default() };
        sandbox.file(b"app/file", content);
        let settings =
            Settings { env: vec![("DB_PASSWORD".into(), value.into())], ..Settings::default() };
        sandbox.scan.finish(&sandbox.files, &settings).ok().map(|accepted| accepted.len())
    };
    assert_eq!(finish(&secret(1), "s3cr3t-Value9"), Some(2));
    assert_eq!(finish(b"some ordinary words", ""), None);
    assert_eq!(finish(b"", "ordinary words"), None);
}

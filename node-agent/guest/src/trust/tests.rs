use std::fs;
use std::path::PathBuf;
use std::process::Command;

use super::*;

/// Returns bytes with the outline of a certificate.
fn certificate(id: u8) -> Vec<u8> {
    let mut bytes = vec![0x30, 0x82, 1, 44, 0x30, 0x82, 1, 0, 0xa0, 3, 2, 1, 2];
    bytes.resize(304, id);
    bytes
}

const CA: u8 = 1;
const NODE: u8 = 2;
const SYSTEM: u8 = 3;
const OWN: u8 = 4;

struct Sandbox {
    root: tempfile::TempDir,
    trust: Arc<Trust>,
}

impl Sandbox {
    fn new() -> Self {
        let trust = Trust::new(&[certificate(CA), certificate(NODE)].concat()).unwrap();
        Self { root: tempfile::tempdir().unwrap(), trust }
    }

    fn path(&self, path: &str) -> PathBuf {
        self.root.path().join(&path[1..])
    }

    fn put(&self, path: &str, content: &[u8]) {
        fs::create_dir_all(self.path(path).parent().unwrap()).unwrap();
        fs::write(self.path(path), content).unwrap();
    }

    fn put_pem(&self, path: &str, id: u8) {
        self.put(path, formats::pem([&certificate(id)[..]]).trim_ascii_end());
    }

    fn exec(&self, variables: &[(&str, &str)]) -> Environment {
        let mut env = variables.iter().map(|&(name, value)| (name.into(), value.into())).collect();
        let files = RootFiles::beneath(fs::File::open(self.root.path()).unwrap().into());
        self.trust.apply(&files, &mut env);
        env
    }

    /// Returns the ids of the certificates in the file that a variable names.
    fn roots(&self, env: &Environment, name: &str) -> Vec<u8> {
        let value = get(env, name).unwrap();
        let content = fs::read(self.path(value.rsplit('=').next().unwrap())).unwrap();
        match name {
            JAVA_OPTIONS => {
                formats::embedded_certificates(&content).iter().map(|c| c[99]).collect()
            }
            _ => formats::from_pem(&content).iter().map(|c| c[99]).collect(),
        }
    }
}

#[test]
fn a_sandbox_without_a_ca_has_no_trust_store() {
    assert!(Trust::new(b"").is_none());
}

#[test]
fn the_ca_joins_the_roots_of_the_image() {
    for bundle in SYSTEM_BUNDLES {
        let sandbox = Sandbox::new();
        sandbox.put_pem(bundle, SYSTEM);
        let env = sandbox.exec(&[("PIP_CERT", "")]);
        for name in REPLACING {
            assert_eq!(sandbox.roots(&env, name), [SYSTEM, CA], "{name}");
        }
        assert_eq!(sandbox.roots(&env, "NODE_EXTRA_CA_CERTS"), [CA]);
        assert_eq!(sandbox.roots(&env, JAVA_OPTIONS), [CA, SYSTEM]);
        assert_eq!(get(&env, "npm_config_cafile"), None);
    }
}

#[test]
fn the_roots_of_the_node_serve_until_the_image_has_its_own() {
    let sandbox = Sandbox::new();
    let env = sandbox.exec(&[]);
    assert_eq!(sandbox.roots(&env, "SSL_CERT_FILE"), [NODE, CA]);
    let top: Vec<_> =
        fs::read_dir(sandbox.path("/")).unwrap().flatten().map(|e| e.path()).collect();
    assert_eq!(top, [sandbox.path("/run")]);

    sandbox.put_pem(SYSTEM_BUNDLES[0], SYSTEM);
    assert_eq!(sandbox.exec(&[]), env);
    assert_eq!(sandbox.roots(&env, "SSL_CERT_FILE"), [SYSTEM, CA]);

    fs::remove_dir_all(sandbox.path(FOLDER)).unwrap();
    assert_eq!(sandbox.roots(&sandbox.exec(&[]), JAVA_OPTIONS), [CA, SYSTEM]);
}

#[test]
fn a_variable_that_is_set_keeps_its_roots() {
    let sandbox = Sandbox::new();
    sandbox.put_pem(SYSTEM_BUNDLES[0], SYSTEM);
    sandbox.put_pem("/corp.pem", OWN);
    let plain = sandbox.exec(&[]);
    let own = ["REQUESTS_CA_BUNDLE", "NODE_EXTRA_CA_CERTS", "npm_config_cafile"];
    let env = sandbox.exec(&own.map(|name| (name, "/corp.pem")));
    for name in own {
        assert_eq!(sandbox.roots(&env, name), [OWN, CA], "{name}");
    }
    assert_eq!(sandbox.roots(&env, "PIP_CERT"), [SYSTEM, OWN, CA]);
    assert_eq!(sandbox.roots(&plain, "PIP_CERT"), [SYSTEM, CA]);
}

#[test]
fn a_setting_that_cannot_be_merged_is_left_alone() {
    let sandbox = Sandbox::new();
    sandbox.put("/encrypted.p12", b"opaque");
    let settings = [
        ("SSL_CERT_FILE", "/missing.pem"),
        ("PIP_CERT", "relative.pem"),
        ("APT_CONFIG", "/apt.conf"),
        (JAVA_OPTIONS, "-Djavax.net.ssl.trustStore=/encrypted.p12"),
    ];
    let env = sandbox.exec(&settings);
    for (name, value) in settings {
        assert_eq!(get(&env, name).unwrap(), value);
    }
}

#[test]
fn java_keeps_its_options_and_its_own_roots() {
    let sandbox = Sandbox::new();
    let store = [&b"\xfe\xed\xfe\xedX.509"[..], &certificate(OWN), &certificate(NODE)].concat();
    sandbox.put("/jdk/lib/security/cacerts", &store);
    let env = sandbox.exec(&[("JAVA_HOME", "/jdk"), (JAVA_OPTIONS, "-Xmx1g")]);
    assert!(get(&env, JAVA_OPTIONS).unwrap().starts_with("-Xmx1g -Djavax"));
    assert_eq!(sandbox.roots(&env, JAVA_OPTIONS), [CA, NODE, OWN]);
}

#[test]
#[ignore = "runs in the suite policies"]
fn keytool_reads_the_store() {
    let roots = formats::from_pem(&fs::read(SYSTEM_BUNDLES[0]).unwrap());
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, formats::pkcs12(&roots.iter().map(Vec::as_slice).collect::<Vec<_>>()))
        .unwrap();
    let mut keytool = Command::new("keytool");
    keytool.args(["-list", "-storepass", "any password", "-keystore"]).arg(file.path());
    let listing = String::from_utf8(keytool.output().unwrap().stdout).unwrap();
    assert_eq!(listing.matches("trustedCertEntry").count(), roots.len(), "{listing}");
}

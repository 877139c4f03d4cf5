//! Makes commands trust the sandbox's CA, in addition to the roots that they would trust anyway.
//!
//! The files are on the tmpfs at /run/towline, and only environment variables name them, so the
//! image stays unchanged. They are refreshed for each command, because the workload may install
//! roots and a command may name its own.

mod formats;

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::credentials::RootFiles;

pub(crate) const FOLDER: &str = "/run/towline/trust";
/// Maximum size of a file of roots.
const ROOTS_MAX: u64 = 4 << 20;
/// The distributions' bundles, of which the first with a certificate counts.
const SYSTEM_BUNDLES: [&str; 5] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];
/// Variables that name a PEM file, which replaces a program's roots.
const REPLACING: [&str; 9] = [
    "AWS_CA_BUNDLE",
    "CARGO_HTTP_CAINFO",
    "CURL_CA_BUNDLE",
    "GIT_SSL_CAINFO",
    "GRPC_DEFAULT_SSL_ROOTS_FILE_PATH",
    "HTTPLIB2_CA_CERTS",
    "PIP_CERT",
    "REQUESTS_CA_BUNDLE",
    "SSL_CERT_FILE",
];
/// Variables that name a PEM file, which extends a program's roots.
const EXTENDING: [&str; 2] = ["DENO_CERT", "NODE_EXTRA_CA_CERTS"];
/// Variables that need the CA only if they are set.
const OPTIONAL: [&str; 3] = ["NIX_SSL_CERT_FILE", "NPM_CONFIG_CAFILE", "npm_config_cafile"];
const JAVA_OPTIONS: &str = "JAVA_TOOL_OPTIONS";
const JAVA_STORE: &str = "-Djavax.net.ssl.trustStore=";

type Environment = BTreeMap<Vec<u8>, Vec<u8>>;

/// The sandbox's CA, and the files made from it.
#[derive(Debug)]
pub struct Trust {
    /// The CA, as PEM.
    authority: Vec<u8>,
    /// The node's roots as DER, for an image that has none.
    fallback: Vec<u8>,
    /// A hash of the input of each file, by path.
    written: Mutex<BTreeMap<String, u64>>,
    /// For a container: the directory of the files as it sees it, and the one to write them to.
    container: Option<(&'static str, RootFiles)>,
}

impl Trust {
    /// Reads `GuestConfigure.ca_certificate`. Returns `None` if the sandbox has no CA.
    pub fn new(certificates: &[u8]) -> Option<Arc<Self>> {
        let (authority, fallback) = formats::split_der(certificates)?;
        Some(Arc::new(Self {
            authority: formats::pem([authority]),
            fallback: fallback.to_vec(),
            written: Mutex::default(),
            container: None,
        }))
    }

    /// Like [`Trust::new`], with the files in `store`, which a container mounts at `folder`.
    pub(crate) fn for_container(
        certificates: &[u8],
        folder: &'static str,
        store: RootFiles,
    ) -> Option<Self> {
        let trust = Arc::into_inner(Self::new(certificates)?)?;
        Some(Self { container: Some((folder, store)), ..trust })
    }

    /// Writes the files, and points a command's variables at them. A variable stays as it is if its
    /// file cannot be read or written. Blocks on the sandbox's root file system.
    pub fn apply(&self, files: &RootFiles, env: &mut Environment) {
        let mut system = SYSTEM_BUNDLES.iter().map(|path| read(files, path));
        let mut bundle = system
            .find(|text| formats::is_pem(text))
            .unwrap_or_else(|| formats::pem(formats::der_sequence(&self.fallback)));

        // A variable that names the command's own roots gets a copy of them with the CA added.
        let mut sources = Vec::new();
        for name in REPLACING.into_iter().chain(EXTENDING).chain(OPTIONAL) {
            let Some(path) = get(env, name) else { continue };
            let own = read(files, &path);
            if !formats::is_pem(&own) {
                continue;
            }

            // Programs fall back from one variable to another, such as pip to REQUESTS_CA_BUNDLE.
            if REPLACING.contains(&name) && !sources.contains(&path) {
                bundle = [&bundle[..], b"\n", &own].concat();
                sources.push(path.clone());
            }

            let merged = [&own[..], b"\n", &self.authority].concat();
            if let Some(path) = self.write(files, &file_name("roots", &[path], "pem"), &merged) {
                env.insert(name.into(), path.into());
            }
        }

        // The variables that are not set get the whole bundle, or only the CA if they extend the roots.
        bundle = [&bundle[..], b"\n", &self.authority].concat();
        if let Some(path) = self.write(files, "ca.pem", &self.authority) {
            set_defaults(env, &EXTENDING, &path);
        }
        if let Some(path) = self.write(files, &file_name("bundle", &sources, "pem"), &bundle) {
            set_defaults(env, &REPLACING, &path);
            self.configure_tools(files, env, &path, &sources);
        }
        self.configure_java(files, env, &bundle, sources);
    }

    /// Configures APT and Wget, whose GnuTLS reads no variable.
    fn configure_tools(
        &self,
        files: &RootFiles,
        env: &mut Environment,
        bundle: &str,
        sources: &[String],
    ) {
        let apt = format!("Acquire::https::CAInfo \"{bundle}\";\n").into_bytes();
        let wget = [format!("ca_certificate = {bundle}\n").into(), read(files, "/etc/wgetrc")];
        for (name, stem, text) in
            [("APT_CONFIG", "apt", apt), ("SYSTEM_WGETRC", "wget", wget.concat())]
        {
            if let Some(path) = self.write(files, &file_name(stem, sources, "conf"), &text) {
                set_defaults(env, &[name], &path);
            }
        }
    }

    /// Gives Java a store with the bundle and the roots of the store that it would have used.
    fn configure_java(
        &self,
        files: &RootFiles,
        env: &mut Environment,
        bundle: &[u8],
        mut sources: Vec<String>,
    ) {
        let options = get(env, JAVA_OPTIONS).unwrap_or_default();
        let chosen = options.split_whitespace().rev().find_map(|o| o.strip_prefix(JAVA_STORE));
        let own = if let Some(path) = chosen {
            sources.push(path.into());
            let own = read(files, path);
            // An encrypted store cannot be copied.
            if formats::embedded_certificates(&own).is_empty() {
                return;
            }
            own
        } else {
            let home = get(env, "JAVA_HOME").unwrap_or_default();
            let stores = [
                format!("{home}/lib/security/cacerts"),
                format!("{home}/jre/lib/security/cacerts"),
                "/etc/ssl/certs/java/cacerts".into(),
                "/etc/pki/java/cacerts".into(),
            ];
            let mut stores = stores.iter().map(|path| read(files, path));
            stores.find(|store| !store.is_empty()).unwrap_or_default()
        };

        let name = file_name("truststore", &sources, "p12");
        let path = self.write_with(files, &name, hash((bundle, &own)), || {
            let merged = formats::from_pem(bundle);
            let mut all = formats::embedded_certificates(&own);
            all.extend(merged.iter().map(Vec::as_slice));
            all.sort_unstable();
            all.dedup();
            formats::pkcs12(&all)
        });
        if let Some(path) = path {
            // The last of two options counts.
            let options = format!("{options} {JAVA_STORE}{path}");
            env.insert(JAVA_OPTIONS.into(), options.trim_start().into());
        }
    }

    fn write(&self, files: &RootFiles, name: &str, content: &[u8]) -> Option<String> {
        self.write_with(files, name, hash(content), || content.to_vec())
    }

    /// Writes a file unless it was made from the same input, and returns its path.
    fn write_with(
        &self,
        files: &RootFiles,
        name: &str,
        input: u64,
        content: impl FnOnce() -> Vec<u8>,
    ) -> Option<String> {
        if let Some((folder, store)) = &self.container {
            crate::root::replace_file(store.root()?, b"", name, &content()).ok()?;
            return Some(format!("{folder}/{name}"));
        }

        let path = format!("{FOLDER}/{name}");
        let mut written = self.written.lock();
        if written.get(&path) != Some(&input) || !files.exists(&path) {
            crate::root::replace_file(files.root()?, FOLDER.as_bytes(), name, &content()).ok()?;
            written.insert(path.clone(), input);
        }
        Some(path)
    }
}

/// Returns a variable unless it is unset or empty.
fn get(env: &Environment, name: &str) -> Option<String> {
    let value = env.get(name.as_bytes()).filter(|value| !value.is_empty())?;
    Some(String::from_utf8_lossy(value).into_owned())
}

fn set_defaults(env: &mut Environment, names: &[&str], value: &str) {
    for &name in names {
        if get(env, name).is_none() {
            env.insert(name.into(), value.into());
        }
    }
}

/// Reads a file of the sandbox. A relative path or an unreadable file reads as empty.
fn read(files: &RootFiles, path: &str) -> Vec<u8> {
    if !path.starts_with('/') {
        return Vec::new();
    }
    files.read_up_to(path, ROOTS_MAX).unwrap_or_default()
}

/// Returns a name that differs between commands that name different roots of their own.
fn file_name(stem: &str, sources: &[String], extension: &str) -> String {
    match sources {
        [] => format!("{stem}.{extension}"),
        _ => format!("{stem}-{:016x}.{extension}", hash(sources)),
    }
}

fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

#[cfg(test)]
mod tests;

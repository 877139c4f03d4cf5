//! Host lists: the destinations of one ecosystem, under a name that a document can `include`.
//!
//! A released name never goes away. A new name needs a new feature in the control plane's version
//! table, because an older member cannot read a document that uses it.

use std::sync::LazyLock;

use crate::{Host, Pattern};

/// The methods that a list allows on a shared host.
pub(crate) const METHODS: [&str; 2] = ["GET", "HEAD"];
/// The port on which a list allows a shared host.
pub(crate) const PORT: u16 = 443;

/// A named set of destinations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct HostList {
    /// The name in `include`.
    pub name: &'static str,
    /// The services that the list covers.
    pub description: &'static str,
    /// The patterns that are allowed entirely.
    pub allow: &'static [&'static str],
    /// The hosts that anybody can rent space on, each with a path that may be read over HTTPS.
    pub downloads: &'static [(&'static str, &'static str)],
}

const fn list(
    name: &'static str,
    description: &'static str,
    allow: &'static [&'static str],
) -> HostList {
    HostList { name, description, allow, downloads: &[] }
}

/// All host lists, by name.
pub const HOST_LISTS: &[HostList] = &[
    list(
        "containers",
        "Docker Hub, Quay, and the registries of GitHub, GitLab, Google, Microsoft, Amazon and \
         Kubernetes",
        &[
            "docker.io",
            "index.docker.io",
            "registry-1.docker.io",
            "auth.docker.io",
            "production.cloudfront.docker.com",
            "production.cloudflare.docker.com",
            "ghcr.io",
            "pkg-containers.githubusercontent.com",
            "registry.gitlab.com",
            // GitLab's registry gets its tokens here.
            "gitlab.com",
            "cdn.registry.gitlab-static.net",
            "quay.io",
            "*.quay.io",
            "gcr.io",
            "*.gcr.io",
            "*.pkg.dev",
            "mcr.microsoft.com",
            "*.data.mcr.microsoft.com",
            "public.ecr.aws",
            // These two serve the layers of `public.ecr.aws`.
            "d2glxqk2uabbnd.cloudfront.net",
            "d5l0dvt14r5h8.cloudfront.net",
            "registry.k8s.io",
            "cdn.registry.k8s.io",
        ],
    ),
    list(
        "dotnet",
        "NuGet and the .NET SDK",
        &["api.nuget.org", "www.nuget.org", "globalcdn.nuget.org", "builds.dotnet.microsoft.com"],
    ),
    list(
        "git",
        "GitHub with its releases and Git LFS, GitLab, Bitbucket and Codeberg",
        &[
            "github.com",
            "api.github.com",
            "codeload.github.com",
            "*.githubusercontent.com",
            "lfs.github.com",
            "github-cloud.s3.amazonaws.com",
            "gitlab.com",
            "bitbucket.org",
            "codeberg.org",
        ],
    ),
    HostList {
        name: "go",
        description: "Go's module proxy, checksum database and toolchains",
        allow: &["proxy.golang.org", "sum.golang.org", "go.dev", "dl.google.com"],
        // The proxy redirects requests for large archives.
        downloads: &[("storage.googleapis.com", "/proxy-golang-org-prod/**")],
    },
    list(
        "huggingface",
        "Models and data sets on the Hugging Face Hub",
        &["huggingface.co", "*.huggingface.co", "hf.co", "*.hf.co"],
    ),
    list(
        "java",
        "Maven Central, Google's Maven repository and Gradle",
        &[
            "repo.maven.apache.org",
            "repo1.maven.org",
            "maven.google.com",
            "dl.google.com",
            "plugins.gradle.org",
            "plugins-artifacts.gradle.org",
            "services.gradle.org",
        ],
    ),
    list(
        "javascript",
        "npm, Yarn, JSR and Node.js",
        &[
            "registry.npmjs.org",
            "registry.yarnpkg.com",
            "repo.yarnpkg.com",
            "nodejs.org",
            "jsr.io",
            "npm.jsr.io",
        ],
    ),
    list(
        "linux",
        "The packages of Debian, Ubuntu and Alpine",
        &[
            "deb.debian.org",
            "security.debian.org",
            "archive.ubuntu.com",
            "*.archive.ubuntu.com",
            "security.ubuntu.com",
            "ports.ubuntu.com",
            "dl-cdn.alpinelinux.org",
        ],
    ),
    list(
        "php",
        "Packagist and Composer",
        &["repo.packagist.org", "packagist.org", "getcomposer.org"],
    ),
    list(
        "python",
        "PyPI, conda's channels and uv's Python builds",
        &[
            "pypi.org",
            "files.pythonhosted.org",
            "conda.anaconda.org",
            "repo.anaconda.com",
            "releases.astral.sh",
        ],
    ),
    list(
        "pytorch",
        "The package indexes of PyTorch and NVIDIA",
        &["download.pytorch.org", "download-r2.pytorch.org", "pypi.nvidia.com"],
    ),
    list("ruby", "RubyGems", &["rubygems.org", "index.rubygems.org"]),
    list(
        "rust",
        "crates.io and rustup",
        &[
            "crates.io",
            "index.crates.io",
            "static.crates.io",
            "static.rust-lang.org",
            "sh.rustup.rs",
        ],
    ),
];

impl HostList {
    /// Returns the list with this name.
    pub fn named(name: &str) -> Result<&'static Self, UnknownList> {
        let list = HOST_LISTS.iter().find(|list| list.name == name);
        list.ok_or_else(|| UnknownList(crate::excerpt(name)))
    }

    /// Returns the list's rules as a document.
    pub fn document(&self) -> String {
        document(std::slice::from_ref(self))
    }
}

/// The error for a name that no host list has.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a host list (known: {names})", names = names().join(", "))]
pub struct UnknownList(String);

pub(crate) fn names() -> Vec<&'static str> {
    HOST_LISTS.iter().map(|list| list.name).collect()
}

/// Returns a document that spells out the rules of these lists.
pub(crate) fn document(lists: &[HostList]) -> String {
    let mut allow = Vec::new();
    let mut http = Vec::new();
    for list in lists {
        allow.push(format!("  # {}: {}\n", list.name, list.description));
        allow.extend(list.allow.iter().map(|pattern| format!("  \"{pattern}\",\n")));
        http.extend(list.downloads.iter().map(|(host, path)| {
            format!("  {{ host = \"{host}:{PORT}\", methods = {METHODS:?}, path = \"{path}\" }},\n")
        }));
    }

    let text = format!("[egress]\nallow = [\n{}]\n", allow.concat());
    if http.is_empty() { text } else { format!("{text}http = [\n{}]\n", http.concat()) }
}

/// Returns the names of the lists that allow all of a host. A shared host belongs to none.
pub(crate) fn with_host(host: &Host) -> Vec<&'static str> {
    static PATTERNS: LazyLock<Vec<Vec<Pattern>>> = LazyLock::new(|| {
        HOST_LISTS
            .iter()
            .map(|list| list.allow.iter().filter_map(|text| Pattern::parse(text).ok()).collect())
            .collect()
    });

    let lists = HOST_LISTS.iter().zip(PATTERNS.iter());
    lists
        .filter(|(_, patterns)| patterns.iter().any(|pattern| pattern.matches_host(host)))
        .map(|(list, _)| list.name)
        .collect()
}

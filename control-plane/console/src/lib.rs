//! The web console's static files.
//!
//! The sources are in `web`. `bundle` holds their compressed build, which is committed so that
//! building Towline needs no Node.js.

mod runbooks;

use std::borrow::Cow;
use std::io::{self, Read};
use std::path::Path;

/// The environment variable that names a folder to serve in place of the embedded `bundle`.
pub const BUNDLE_VARIABLE: &str = "TOWLINE_CONSOLE_BUNDLE";

/// The `Content-Security-Policy` of the files. It allows no inline script and no other origin.
pub const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; \
    style-src 'self'; img-src 'self'; font-src 'self'; connect-src 'self'; base-uri 'none'; \
    form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

const PAGE: &str = "index.html";
/// The path of the runbooks, to which alerts and the overview link.
const RUNBOOKS: &str = "/runbooks";

macro_rules! bundle {
    ($($name:literal: $content_type:literal,)*) => {
        &[$(($name, $content_type, include_bytes!(concat!("../bundle/", $name, ".gz")))),*]
    };
}

const FILES: &[(&str, &str, &[u8])] = bundle! {
    "index.html": "text/html; charset=utf-8",
    "console.js": "text/javascript; charset=utf-8",
    "chart.js": "text/javascript; charset=utf-8",
    "console.css": "text/css; charset=utf-8",
    "icon.svg": "image/svg+xml",
    "inter.woff2": "font/woff2",
    "licenses.txt": "text/plain; charset=utf-8",
};

/// A file of the console.
#[derive(Debug, Clone)]
pub struct File {
    pub content_type: &'static str,
    /// The content, compressed with gzip.
    pub gzip: Cow<'static, [u8]>,
}

impl File {
    /// Returns a weak entity tag, made of the checksum and length in the gzip trailer.
    pub fn etag(&self) -> String {
        let trailer = self.gzip.last_chunk().copied().unwrap_or_default();
        format!("W/\"{:016x}\"", u64::from_le_bytes(trailer))
    }

    /// Returns the content for a client that does not accept gzip.
    pub fn decompress(&self) -> io::Result<Vec<u8>> {
        let mut content = Vec::new();
        flate2::read::GzDecoder::new(&*self.gzip).read_to_end(&mut content)?;
        Ok(content)
    }
}

/// Returns the file for the path of a URL.
///
/// The console routes in the browser, so every path outside `/assets/` gets its page, except that
/// of the runbooks.
pub fn file(path: &str) -> Option<File> {
    find(path, std::env::var_os(BUNDLE_VARIABLE).as_deref().map(Path::new))
}

fn find(path: &str, folder: Option<&Path>) -> Option<File> {
    if path.trim_end_matches('/') == RUNBOOKS {
        let gzip = Cow::Borrowed(runbooks::PAGE.as_deref()?);
        return Some(File { content_type: "text/html; charset=utf-8", gzip });
    }
    let wanted = path.strip_prefix("/assets/").unwrap_or(PAGE);
    let &(name, content_type, embedded) = FILES.iter().find(|(name, ..)| *name == wanted)?;
    let gzip = match folder {
        Some(folder) => Cow::Owned(std::fs::read(folder.join(format!("{name}.gz"))).ok()?),
        None => Cow::Borrowed(embedded),
    };
    Some(File { content_type, gzip })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routes_get_the_page_and_unknown_assets_get_nothing() {
        for path in ["/", "/sandboxes/a.js"] {
            let page = find(path, None).unwrap().decompress().unwrap();
            assert!(page.starts_with(b"<!doctype html>"), "{path}");
        }
        for path in ["/assets/", "/assets/other.js", "/assets/../Cargo.toml"] {
            assert!(find(path, Some(Path::new("bundle"))).is_none(), "{path}");
        }
    }

    #[test]
    fn files_have_distinct_tags_that_depend_only_on_their_content() {
        let tag = |path, folder| find(path, folder).unwrap().etag();
        assert_ne!(tag("/assets/console.js", None), tag("/assets/console.css", None));
        assert_eq!(tag("/", None), tag("/", Some(Path::new("bundle"))));
    }
}

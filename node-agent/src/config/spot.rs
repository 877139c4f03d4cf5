//! The keys `spot_notice` and `spot_notice_url`.

use hyper::Uri;

use super::ValueError;

/// The address of the metadata service on both clouds.
const METADATA_URL: &str = "http://169.254.169.254";

/// A cloud whose spot notices the node agent can read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cloud {
    /// Amazon EC2, through IMDSv2.
    Aws,
    /// Google Compute Engine.
    Google,
}

/// The source of spot notices.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SpotNotice {
    /// The format of the notices.
    pub cloud: Cloud,
    /// `host:port` of the metadata service.
    pub address: String,
}

impl SpotNotice {
    pub(super) fn read(cloud: Option<&str>, url: Option<&str>) -> Result<Option<Self>, ValueError> {
        let cloud = match (cloud, url) {
            (None, None) => return Ok(None),
            (Some("aws"), _) => Cloud::Aws,
            (Some("google"), _) => Cloud::Google,
            _ => return Err(ValueError::InvalidSpotNotice),
        };
        let address = address_of(url.unwrap_or(METADATA_URL)).ok_or(ValueError::InvalidSpotUrl)?;
        Ok(Some(Self { cloud, address }))
    }
}

fn address_of(url: &str) -> Option<String> {
    let uri: Uri = url.parse().ok()?;
    let host = uri.host()?;
    let authority = uri.authority()?.as_str();
    let address = format!("{host}:{}", uri.port_u16().unwrap_or(80));
    let is_plain = uri.scheme_str() == Some("http")
        && !host.is_empty()
        && (authority == host || authority == address)
        && uri.path() == "/"
        && uri.query().is_none();
    is_plain.then_some(address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notices_are_opt_in_and_the_url_is_only_an_address() {
        assert_eq!(SpotNotice::read(None, None).unwrap(), None);
        let address = |url| SpotNotice::read(Some("aws"), Some(url)).map(|it| it.unwrap().address);
        assert_eq!(address("http://127.0.0.1:8111/").unwrap(), "127.0.0.1:8111");
        assert_eq!(address("http://[::1]").unwrap(), "[::1]:80");
        for bad in ["", "host", "https://host", "http://host/x", "http://a@host", "http://host:x"] {
            assert!(address(bad).is_err(), "{bad}");
        }
        assert!(SpotNotice::read(Some("azure"), None).is_err());
        assert!(SpotNotice::read(None, Some("http://host")).is_err());
    }
}

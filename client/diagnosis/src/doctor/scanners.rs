//! The checks of Syft and Grype. The node agent searches for them, so it is the one that is asked.

use std::ffi::OsString;

use super::Check;
use super::kernel::ask;
use crate::embedded::EmbeddedCluster;

const NAMES: [&str; 2] = ["syft", "grype"];

pub(super) async fn check(embedded: &dyn EmbeddedCluster) -> Vec<Check> {
    let answers = async {
        let mut args = vec![OsString::from("scanners"), "--json".into()];
        for (name, path) in NAMES.iter().zip(embedded.configured_scanners()?) {
            if let Some(path) = path {
                args.extend([OsString::from(format!("--{name}")), path.into_os_string()]);
            }
        }
        ask(embedded, args).await
    };

    match answers.await {
        Ok(answers) => {
            NAMES.into_iter().zip(answers).map(|(name, answer)| answer.into_check(name)).collect()
        }
        Err(error) => {
            NAMES.map(|name| Check::note(name, format!("not checked: {error:#}"), "")).into()
        }
    }
}

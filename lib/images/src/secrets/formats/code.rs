//! Tokens of code hosts, CI services and package registries.

use super::{Format, token};
use crate::secrets::value;

pub(super) const ALL: &[Format] = &[
    token(
        "github-token",
        "A GitHub personal, OAuth, app or runner token.",
        &["ghp_", "gho_", "ghu_", "ghs_", "ghr_"],
        r"gh[pousr]_[A-Za-z0-9]{36,251}\b",
    ),
    token(
        "github-fine-grained-token",
        "A GitHub fine-grained personal access token.",
        &["github_pat_"],
        r"github_pat_[A-Za-z0-9]{22}_[A-Za-z0-9]{59}\b",
    ),
    token(
        "gitlab-token",
        "A GitLab personal, deploy, runner, job or feed token.",
        &[
            "glpat-",
            "gldt-",
            "glrt-",
            "glrtr-",
            "glcbt-",
            "glptt-",
            "glft-",
            "glsoat-",
            "glimt-",
            "glagent-",
            "gloas-",
            "glffct-",
            "glwt-",
            "GR1348941",
        ],
        r"(?:gl(?:pat|dt|rt|rtr|cbt|ptt|ft|soat|imt|agent|oas|ffct|wt)-(?:[a-z0-9]_)?[A-Za-z0-9_.-]{20,}|GR1348941[A-Za-z0-9_-]{20})",
    ),
    token(
        "atlassian-token",
        "An Atlassian or Bitbucket token.",
        &["ATATT3", "ATCTT3", "ATBB"],
        r"(?:AT[AC]TT3[A-Za-z0-9_=-]{100,}|ATBB[A-Za-z0-9]{32}\b)",
    ),
    token("npm-token", "An npm token.", &["npm_"], r"npm_[A-Za-z0-9]{36}\b"),
    token(
        "npmrc-auth",
        "Registry credentials in npm's configuration.",
        &["_authToken", "_auth", "_password"],
        r#":(?:_authToken|_auth|_password)\s*=\s*["']?([!-~&&[^"'${}]]{8,})"#,
    )
    .back(1)
    .anywhere()
    .check(|hit| value::is_plausible_password(hit.value)),
    token("pypi-token", "A PyPI token.", &["pypi-AgE"], r"pypi-AgE[A-Za-z0-9_-]{50,}"),
    token("rubygems-key", "A RubyGems API key.", &["rubygems_"], r"rubygems_[0-9a-f]{48}\b"),
    token("crates-io-token", "A crates.io token.", &["cio"], r"cio[A-Za-z0-9]{32}\b"),
    token("nuget-key", "A NuGet API key.", &["oy2"], r"oy2[a-z0-9]{43}\b"),
    token("clojars-token", "A Clojars token.", &["CLOJARS_"], r"(?i:CLOJARS_)[a-z0-9]{60}\b"),
    token(
        "docker-token",
        "A Docker Hub access token.",
        &["dckr_pat_", "dckr_oat_"],
        r"dckr_[op]at_[A-Za-z0-9_-]{27,}",
    ),
    token(
        "artifactory-key",
        "A JFrog API key or identity token.",
        &["AKCp", "cmVmdGtu"],
        r"(?:AKCp[A-Za-z0-9]{69}\b|cmVmdGtu[A-Za-z0-9]{56}\b)",
    ),
    token(
        "circleci-token",
        "A CircleCI token.",
        &["CCIPAT_", "CCIPRJ_"],
        r"CCI(?:PAT|PRJ)_[A-Za-z0-9]{22}_[0-9a-f]{40}\b",
    ),
    token(
        "buildkite-token",
        "A Buildkite token.",
        &["bkua_", "bkaj_"],
        r"bk(?:ua|aj)_[A-Za-z0-9]{40,}\b",
    ),
    token(
        "sonarqube-token",
        "A SonarQube token.",
        &["squ_", "sqp_", "sqa_"],
        r"sq[pua]_[0-9a-f]{40}\b",
    ),
    token("postman-key", "A Postman API key.", &["PMAK-"], r"PMAK-[0-9a-f]{24}-[0-9a-f]{34}\b"),
    token(
        "sourcegraph-token",
        "A Sourcegraph token.",
        &["sgp_"],
        r"sgp_(?:[0-9a-f]{16}_|local_)?[0-9a-f]{40}\b",
    ),
];

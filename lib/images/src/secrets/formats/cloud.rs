//! Keys of cloud, hosting, database and network providers.

use super::{Format, is_token, token};
use crate::secrets::engine::Hit;
use crate::secrets::value;

pub(super) const ALL: &[Format] = &[
    token(
        "aws-access-key",
        "An AWS access key id.",
        &["AKIA", "ASIA", "ABIA", "ACCA"],
        r"(?:AKIA|ASIA|ABIA|ACCA)[A-Z2-7]{16}\b",
    ),
    token(
        "aws-secret-key",
        "An AWS secret access key, recognised by its variable name.",
        &["secret_access_key", "secretaccesskey", "aws_secret_key", "secret access key"],
        r#"(?i:(?:secret[_ ]?access[_ ]?|aws_secret_)key)["'`]{0,2}\s{0,4}(?:=>|:=|=|:|>|,)\s{0,4}["'`]?([A-Za-z0-9/+]{40})(?:[^A-Za-z0-9/+=]|\z)"#,
    )
    .anywhere(),
    token(
        "aws-session-token",
        "An AWS session token.",
        &["session_token", "sessiontoken"],
        r#"(?i:session_?token)["'`]{0,2}\s{0,4}(?:=>|:=|=|:|>)\s{0,4}["'`]?([A-Za-z0-9/+]{100,}={0,2})"#,
    )
    .anywhere(),
    token(
        "gcp-api-key",
        "A Google Cloud, Maps or Firebase API key.",
        &["AIza"],
        r"AIza[A-Za-z0-9_-]{35}(?:[^A-Za-z0-9_-]|\z)",
    ),
    token(
        "gcp-service-account",
        "A Google Cloud service account key file.",
        &[r#""private_key_id""#],
        r#""private_key_id"\s*:\s*"([0-9a-f]{40})""#,
    )
    .anywhere(),
    token(
        "gcp-oauth-secret",
        "A Google OAuth client secret.",
        &["GOCSPX-"],
        r"GOCSPX-[A-Za-z0-9_-]{28}(?:[^A-Za-z0-9_-]|\z)",
    ),
    token(
        "gcp-oauth-token",
        "A Google OAuth access or refresh token.",
        &["ya29.", "1//0"],
        r"(?:ya29\.[A-Za-z0-9_-]{50,}|1//0[A-Za-z0-9_-]{60,})",
    ),
    token(
        "azure-storage-key",
        "An account key in an Azure connection string.",
        &["AccountKey=", "SharedAccessKey="],
        r"(?i:AccountKey|SharedAccessKey)=([A-Za-z0-9+/]{43}=|[A-Za-z0-9+/]{86}==)",
    )
    .anywhere(),
    token(
        "azure-client-secret",
        "An Azure application client secret.",
        &["Q~"],
        r"[A-Za-z0-9_~.-]{3}[0-9]Q~[A-Za-z0-9_~.-]{31,34}(?:[^A-Za-z0-9_~.-]|\z)",
    )
    .back(4),
    token(
        "azure-sas",
        "An Azure shared access signature URL.",
        &["sig="],
        r"sig=([A-Za-z0-9+/%]{43,60}(?:=|%3[dD]))",
    )
    .anywhere()
    .check(is_in_signed_url),
    token(
        "azure-devops-token",
        "An Azure DevOps personal access token.",
        &["AZDO"],
        r"[A-Za-z0-9]{76}AZDO[A-Za-z0-9]{4}\b",
    )
    .back(76),
    token(
        "digitalocean-token",
        "A DigitalOcean token.",
        &["dop_v1_", "doo_v1_", "dor_v1_"],
        r"do[opr]_v1_[0-9a-f]{64}\b",
    ),
    token(
        "cloudflare-token",
        "A Cloudflare token or key.",
        &["cloudflare", "CF_API_", "v1.0-"],
        r#"(?:(?i:cloudflare|cf_api_)[\w .-]{0,30}["'`]{0,2}\s{0,4}(?:=>|:=|=|:)\s{0,4}["'`]?([A-Za-z0-9_-]{40}|[0-9a-f]{37})(?:[^A-Za-z0-9_-]|\z)|v1\.0-[0-9a-f]{24}-[0-9a-f]{146}\b)"#,
    )
    .anywhere()
    .check(|hit| is_token(hit) && has_digit(hit)),
    token(
        "heroku-key",
        "A Heroku API key.",
        &["heroku", "HRKU-"],
        r#"(?:HRKU-[A-Za-z0-9_-]{36,}|(?i:heroku)[\w .-]{0,30}["'`]{0,2}\s{0,4}(?:=>|:=|=|:)\s{0,4}["'`]?[0-9a-fA-F]{8}(?:-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}\b)"#,
    )
    .anywhere(),
    token(
        "alibaba-access-key",
        "An Alibaba Cloud access key id.",
        &["LTAI"],
        r"LTAI[A-Za-z0-9]{17,21}\b",
    )
    .check(|hit| is_token(hit) && has_digit(hit)),
    token(
        "tencent-secret-id",
        "A Tencent Cloud secret id.",
        &["AKID"],
        r"AKID[A-Za-z0-9]{32}\b",
    )
    .check(|hit| is_token(hit) && has_digit(hit)),
    token(
        "flyio-token",
        "A Fly.io token.",
        &["fo1_", "fm1a_", "fm1r_", "fm2_"],
        r"(?:fo1_[A-Za-z0-9_-]{43}|fm(?:1[ar]|2)_[A-Za-z0-9+/]{100,}={0,3})",
    ),
    token(
        "netlify-token",
        "A Netlify token.",
        &["nfp_"],
        r"nfp_[A-Za-z0-9]{36,40}\b",
    ),
    token(
        "planetscale-token",
        "A PlanetScale token or password.",
        &["pscale_"],
        r"pscale_(?:tkn|pw|oauth)_[A-Za-z0-9_=.-]{32,64}",
    ),
    token(
        "supabase-key",
        "A Supabase secret key or access token.",
        &["sbp_", "sb_secret_"],
        r"(?:sbp_(?:oauth_)?[0-9a-f]{40}\b|sb_secret_[A-Za-z0-9_-]{31,})",
    ),
    token(
        "tailscale-key",
        "A Tailscale key.",
        &["tskey-"],
        r"tskey-[a-z]+-[A-Za-z0-9]+-[A-Za-z0-9]{20,}\b",
    ),
    token(
        "vault-token",
        "A HashiCorp Vault token.",
        &["hvs.", "hvb.", "hvr.", "vault"],
        r#"(?:hv[sbr]\.[A-Za-z0-9_-]{24,}|(?i:vault)[\w .-]{0,30}["'`]{0,2}\s{0,4}(?:=>|:=|=|:)\s{0,4}["'`]?[sbr]\.[A-Za-z0-9]{24}\b)"#,
    )
    .anywhere()
    .check(|hit| is_token(hit) && has_digit(hit)),
    token(
        "terraform-cloud-token",
        "A Terraform Cloud token.",
        &[".atlasv1."],
        r"[A-Za-z0-9]{14}\.atlasv1\.[A-Za-z0-9_=-]{60,70}",
    )
    .back(14),
    token(
        "pulumi-token",
        "A Pulumi token.",
        &["pul-"],
        r"pul-[0-9a-f]{40}\b",
    ),
    token(
        "doppler-token",
        "A Doppler token.",
        &["dp.pt.", "dp.st.", "dp.ct.", "dp.sa.", "dp.scim.", "dp.audit."],
        r"dp\.(?:pt|ct|sa|scim|audit|st\.(?:[a-z0-9_-]{2,35}\.)?)\.?[A-Za-z0-9]{40,44}\b",
    ),
    token(
        "onepassword-token",
        "A 1Password service account token or secret key.",
        &["ops_eyJ", "A3-"],
        r"(?:ops_eyJ[A-Za-z0-9+/_-]{200,}={0,3}|A3-[A-Z0-9]{6}-(?:[A-Z0-9]{11}|[A-Z0-9]{6}-[A-Z0-9]{5})-[A-Z0-9]{5}-[A-Z0-9]{5}-[A-Z0-9]{5}\b)",
    ),
    token(
        "databricks-token",
        "A Databricks token.",
        &["dapi"],
        r"dapi[0-9a-f]{32}(?:-[0-9])?\b",
    ),
    token(
        "confluent-secret",
        "A Confluent Cloud API secret.",
        &["cflt"],
        r"cflt[A-Za-z0-9+/]{60}(?:[^A-Za-z0-9+/=]|\z)",
    ),
];

/// Returns whether the signature is in a URL that also has an expiry and a version.
fn is_in_signed_url(hit: &Hit<'_>) -> bool {
    hit.has_nearby(b"se=", 400) && hit.has_nearby(b"sv=", 400) && value::is_token(hit.value)
}

fn has_digit(hit: &Hit<'_>) -> bool {
    hit.value.iter().any(u8::is_ascii_digit) && hit.value.iter().any(u8::is_ascii_alphabetic)
}

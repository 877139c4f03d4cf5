//! Tokens of application services: chat, mail, payment, monitoring and project planning.

use super::{Format, is_token, token};
use crate::secrets::engine::Hit;
use crate::secrets::value;

pub(super) const ALL: &[Format] = &[
    token(
        "slack-token",
        "A Slack token.",
        &["xoxa-", "xoxb-", "xoxc-", "xoxd-", "xoxe", "xoxo-", "xoxp-", "xoxr-", "xoxs-", "xapp-"],
        r"(?:xox[abcdeoprs](?:\.xox[bp])?-[A-Za-z0-9%-]{20,}|xapp-[0-9]-[A-Z0-9]{8,}-[0-9]{8,}-[0-9a-f]{32,})",
    )
    .check(|hit| is_token(hit) && hit.text.iter().any(u8::is_ascii_digit)),
    token(
        "slack-webhook",
        "A Slack webhook.",
        &["hooks.slack.com/"],
        r"hooks\.slack\.com/(?:services|workflows|triggers)/([A-Za-z0-9/_-]{30,})",
    ),
    token(
        "discord-webhook",
        "A Discord webhook.",
        &["/api/webhooks/"],
        r"/api/webhooks/[0-9]{17,20}/([A-Za-z0-9_-]{60,})",
    )
    .anywhere(),
    token(
        "discord-token",
        "A Discord bot token.",
        &["discord", "Bot "],
        r#"(?:(?i:discord)[\w .-]{0,30}["'`]{0,2}\s{0,4}(?:=>|:=|=|:)\s{0,4}["'`]?|Bot )([MNO][A-Za-z0-9_-]{23,27}\.[A-Za-z0-9_-]{6}\.[A-Za-z0-9_-]{27,40})"#,
    )
    .anywhere(),
    token(
        "teams-webhook",
        "A Microsoft Teams webhook.",
        &[".webhook.office.com/"],
        r"\.webhook\.office\.com/webhookb2/[0-9a-f-]{36}@[0-9a-f-]{36}/IncomingWebhook/([0-9a-f]{32})",
    )
    .anywhere(),
    token(
        "telegram-token",
        "A Telegram bot token.",
        &[":AA"],
        r"[0-9]{8}:AA[A-Za-z0-9_-]{33}(?:[^A-Za-z0-9_-]|\z)",
    )
    .back(8)
    .anywhere(),
    token(
        "twilio-key",
        "A Twilio API key.",
        &["SK"],
        r"SK[0-9a-f]{32}\b",
    ),
    token(
        "sendgrid-key",
        "A SendGrid key.",
        &["SG."],
        r"SG\.[A-Za-z0-9_-]{22}\.[A-Za-z0-9_-]{43}(?:[^A-Za-z0-9_-]|\z)",
    ),
    token(
        "mailgun-key",
        "A Mailgun key.",
        &["key-"],
        r"key-[0-9a-f]{32}\b",
    ),
    token(
        "mailchimp-key",
        "A Mailchimp key.",
        &["-us"],
        r"[0-9a-f]{32}-us[0-9]{1,2}\b",
    )
    .back(32),
    token(
        "brevo-key",
        "A Brevo key.",
        &["xkeysib-", "xsmtpsib-"],
        r"x(?:keysib|smtpsib)-[0-9a-f]{64}-[A-Za-z0-9]{16}\b",
    ),
    token(
        "resend-key",
        "A Resend key.",
        &["re_"],
        r"re_[A-Za-z0-9]{8}_[A-Za-z0-9]{24}\b",
    )
    .check(|hit| is_token(hit) && hit.text.iter().any(u8::is_ascii_digit)),
    token(
        "stripe-key",
        "A Stripe live key or webhook secret.",
        &["sk_live_", "rk_live_", "whsec_"],
        r"(?:[sr]k_live_[A-Za-z0-9]{20,247}\b|whsec_[A-Za-z0-9+/]{32,}={0,2})",
    ),
    token(
        "square-token",
        "A Square token.",
        &["EAAA", "sq0atp-", "sq0csp-"],
        r"(?:EAAA[A-Za-z0-9_-]{60}(?:[^A-Za-z0-9_-]|\z)|sq0(?:atp|csp)-[A-Za-z0-9_-]{22,43})",
    )
    .check(|hit| is_outside_base64(hit) && hit.text[4..].iter().any(u8::is_ascii_digit)),
    token(
        "shopify-token",
        "A Shopify token.",
        &["shpat_", "shpca_", "shppa_", "shpss_"],
        r"shp(?:at|ca|pa|ss)_[0-9a-fA-F]{32}\b",
    ),
    token(
        "facebook-token",
        "A Facebook access token.",
        &["EAACEdEose0cBA", "EAAG", "EAAB"],
        r"(?:EAACEdEose0cBA[A-Za-z0-9]{20,}|EAA[BG][A-Za-z0-9]{100,250}\b)",
    )
    .check(is_outside_base64),
    token(
        "dropbox-token",
        "A Dropbox access token.",
        &["sl."],
        r"sl\.(?:u\.)?[A-Za-z0-9_-]{130,}",
    ),
    token(
        "datadog-key",
        "A Datadog key.",
        &["datadog", "dd_api_key", "dd_app_key", "dd-api-key", "dd-application-key"],
        r#"(?i:datadog[\w .-]{0,20}|dd[_-](?:api|app|application)[_-]key)["'`]{0,2}\s{0,4}(?:=>|:=|=|:)\s{0,4}["'`]?([0-9a-f]{40}|[0-9a-f]{32})\b"#,
    )
    .anywhere(),
    token(
        "new-relic-key",
        "A New Relic key.",
        &["NRAK-"],
        r"NRAK-[A-Z0-9]{27}\b",
    ),
    token(
        "new-relic-license-key",
        "A New Relic license key.",
        &["NRAL"],
        r"[0-9a-f]{36}NRAL\b",
    )
    .back(36)
    .anywhere(),
    token(
        "sentry-token",
        "A Sentry token.",
        &["sntrys_", "sntryu_"],
        r"(?:sntryu_[0-9a-f]{64}\b|sntrys_eyJ[A-Za-z0-9+/_=-]{80,})",
    ),
    token(
        "grafana-token",
        "A Grafana token.",
        &["glsa_", "glc_eyJ", "eyJrIjoi"],
        r"(?:glsa_[A-Za-z0-9]{32}_[0-9a-fA-F]{8}\b|glc_eyJ[A-Za-z0-9+/]{32,}={0,3}|eyJrIjoi[A-Za-z0-9+/]{60,}={0,3})",
    ),
    token(
        "dynatrace-token",
        "A Dynatrace token.",
        &["dt0c01.", "dt0s16."],
        r"dt0[cs](?:01|16)\.[A-Z0-9]{24}\.[A-Z0-9]{64}\b",
    ),
    token(
        "linear-key",
        "A Linear key.",
        &["lin_api_", "lin_oauth_"],
        r"lin_(?:api|oauth)_[A-Za-z0-9]{40,64}\b",
    ),
    token(
        "notion-token",
        "A Notion token.",
        &["ntn_", "secret_"],
        r"(?:ntn_[0-9]{11}[A-Za-z0-9]{35}|secret_[A-Za-z0-9]{43})\b",
    ),
    token(
        "figma-token",
        "A Figma token.",
        &["figd_"],
        r"figd_[A-Za-z0-9_-]{40,}",
    ),
    token(
        "airtable-token",
        "An Airtable personal access token.",
        &["airtable"],
        r#"(?i:airtable)[\w .-]{0,30}["'`]{0,2}\s{0,4}(?:=>|:=|=|:)\s{0,4}["'`]?(pat[A-Za-z0-9]{14}\.[0-9a-f]{64})\b"#,
    )
    .anywhere(),
];

/// Rejects matches inside base64 data. These tokens' prefixes are common there, because they encode
/// small numbers.
fn is_outside_base64(hit: &Hit<'_>) -> bool {
    is_token(hit)
        && !matches!(hit.before.last(), Some(b'+' | b'/'))
        && !matches!(hit.after.first(), Some(b'+' | b'/'))
        && value::entropy(hit.text) >= 4.5
}

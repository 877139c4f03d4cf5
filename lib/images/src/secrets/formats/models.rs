//! API keys of AI model providers.

use super::{Format, is_token, token};

pub(super) const ALL: &[Format] = &[
    token(
        "anthropic-key",
        "An Anthropic key or token.",
        &["sk-ant-"],
        r"sk-ant-[a-z]{3,8}[0-9]{2}-[A-Za-z0-9_-]{32,}",
    ),
    token(
        "openai-key",
        "An OpenAI key, or another key in the same format.",
        &["sk-"],
        r"sk-(?:(?:proj|svcacct|admin|None|service)-[A-Za-z0-9_-]{32,}|[A-Za-z0-9]{32,64}\b)",
    )
    .check(|hit| is_token(hit) && hit.value[3..].iter().filter(|b| b.is_ascii_digit()).count() > 1),
    token("openrouter-key", "An OpenRouter key.", &["sk-or-v1-"], r"sk-or-v1-[0-9a-f]{64}\b"),
    token(
        "huggingface-token",
        "A Hugging Face token.",
        &["hf_", "api_org_"],
        r"(?:hf|api_org)_[A-Za-z0-9]{34,40}\b",
    ),
    token("groq-key", "A Groq key.", &["gsk_"], r"gsk_[A-Za-z0-9]{52}\b"),
    token("xai-key", "An xAI key.", &["xai-"], r"xai-[A-Za-z0-9]{80}\b"),
    token("nvidia-key", "An NVIDIA key.", &["nvapi-"], r"nvapi-[A-Za-z0-9_-]{60,70}"),
    token("perplexity-key", "A Perplexity key.", &["pplx-"], r"pplx-[A-Za-z0-9]{48}\b"),
    token("replicate-token", "A Replicate token.", &["r8_"], r"r8_[A-Za-z0-9]{37}\b"),
    token(
        "langsmith-key",
        "A LangSmith key.",
        &["lsv2_"],
        r"lsv2_(?:pt|sk)_[0-9a-f]{32}_[0-9a-f]{10}\b",
    ),
];

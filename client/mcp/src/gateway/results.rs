//! Bounds the results that servers return.

use rmcp::model::{CallToolResult, ContentBlock};

use crate::output::{INLINE_MAX, Outputs};

/// Maximum size of a result's encoded images and audio, which clients do not read as text.
const MEDIA_MAX: usize = 1 << 20;

/// Returns a server's result with at most [`INLINE_MAX`] bytes of text. The rest is a resource.
pub(super) fn bounded(result: CallToolResult, outputs: &Outputs) -> CallToolResult {
    let (mut media, mut other, mut media_size) = (Vec::new(), Vec::new(), 0);
    for block in result.content {
        let is_media = matches!(block, ContentBlock::Image(_) | ContentBlock::Audio(_));
        match is_media.then(|| json(&block).len()) {
            Some(size) if media_size + size <= MEDIA_MAX => {
                media_size += size;
                media.push(block);
            }
            _ => other.push(block),
        }
    }
    let mut structured = result.structured_content;
    let structured_text = structured.as_ref().map(json).unwrap_or_default();
    if json(&other).len() + structured_text.len() > INLINE_MAX {
        let text = |block: &ContentBlock| match block {
            ContentBlock::Text(text) => text.text.clone(),
            block => json(block),
        };
        // By convention, the text repeats the structured content.
        let all = match other.is_empty() {
            true => structured_text,
            false => other.iter().map(text).collect::<Vec<_>>().join("\n"),
        };
        other = vec![ContentBlock::text(outputs.cap(all.as_bytes(), INLINE_MAX).text)];
        structured = None;
    }
    other.append(&mut media);
    let mut bounded = CallToolResult::success(other);
    // Clients of older protocol versions accept only an object.
    bounded.structured_content = structured.filter(serde_json::Value::is_object);
    bounded.is_error = Some(result.is_error.unwrap_or(false));
    bounded
}

pub(super) fn json(value: &impl serde::Serialize) -> String {
    serde_json::to_string(value).unwrap_or_default()
}

//! Bounds the text in the results that servers return. All else is passed on unchanged.

use rmcp::model::{CallToolResult, ContentBlock, ResourceContents};

use crate::output::{INLINE_MAX, Outputs, head, marker, sent_len, tail};

/// The bytes that a block takes besides its text.
const BLOCK_SIZE: usize = r#"{"type":"text","text":""},"#.len();

/// Returns a server's result with at most [`INLINE_MAX`] bytes of text, and as many of structured
/// content, which by convention repeats the text. The rest is a resource.
pub(super) fn bounded(mut result: CallToolResult, outputs: &Outputs) -> CallToolResult {
    let mut room = INLINE_MAX;
    let mut note = None;
    if let Some(structured) = result.structured_content.as_ref().map(json)
        && structured.len() > INLINE_MAX
    {
        result.structured_content = None;
        let text = format!("[the structured content is at {}]", outputs.store(&structured));
        room -= size(&text);
        note = Some(ContentBlock::text(text));
    }

    cut_text(&mut result.content, room, outputs);
    result.content.extend(note);
    result
}

/// Cuts the middle out of the blocks' text if it exceeds `limit`. The remaining blocks keep their
/// order and their other fields.
fn cut_text(blocks: &mut Vec<ContentBlock>, limit: usize, outputs: &Outputs) {
    let mut texts: Vec<&mut String> = blocks.iter_mut().filter_map(text_of).collect();
    let sizes: Vec<usize> = texts.iter().map(|text| size(text)).collect();
    if sizes.iter().sum::<usize>() <= limit {
        return;
    }

    let all = texts.iter().map(|text| text.as_str()).collect::<Vec<_>>().join("\n");
    let marker = marker(all.len() as u64, &outputs.store(&all));

    // The start and the end each get half of the room. `first` and `last` are the blocks in which
    // those halves run out, and which take room themselves.
    let half = (limit - sent_len(&marker)) / 2 - BLOCK_SIZE;
    let (first, head_room) = whole_blocks(sizes.iter(), half);
    let (at_end, tail_room) = whole_blocks(sizes.iter().rev(), half);
    let last = sizes.len() - 1 - at_end;

    let start = [head(texts[first], head_room), &marker].concat();
    let end = tail(texts[last], tail_room).to_owned();
    if first == last {
        *texts[first] = start + &end;
    } else {
        *texts[first] = start;
        *texts[last] = end;
    }

    // Drop the text blocks between those two, and the last one too if nothing remains of it.
    let is_empty = texts[last].is_empty();
    let mut stays = (0..).map(|index| index <= first || index > last || index == last && !is_empty);
    blocks.retain_mut(|block| text_of(block).is_none() || stays.next() == Some(true));
}

/// Returns the number of blocks that fit into `room`, and the room that they leave.
fn whole_blocks<'a>(sizes: impl Iterator<Item = &'a usize>, room: usize) -> (usize, usize) {
    let mut count = 0;
    let mut rest = room;
    for &size in sizes {
        if size > rest {
            break;
        }
        rest -= size;
        count += 1;
    }
    (count, rest)
}

fn size(text: &str) -> usize {
    BLOCK_SIZE + sent_len(text)
}

/// Returns the text that a model reads in a block.
fn text_of(block: &mut ContentBlock) -> Option<&mut String> {
    match block {
        ContentBlock::Text(content) => Some(&mut content.text),
        ContentBlock::Resource(embedded) => match &mut embedded.resource {
            ResourceContents::TextResourceContents { text, .. } => Some(text),
            _ => None,
        },
        _ => None,
    }
}

/// Returns the URI of a linked or embedded resource.
pub(super) fn block_uri(block: &ContentBlock) -> Option<&str> {
    match block {
        ContentBlock::ResourceLink(link) => Some(&link.uri),
        ContentBlock::Resource(embedded) => contents_uri(&embedded.resource),
        _ => None,
    }
}

pub(super) fn contents_uri(contents: &ResourceContents) -> Option<&str> {
    match contents {
        ResourceContents::TextResourceContents { uri, .. }
        | ResourceContents::BlobResourceContents { uri, .. } => Some(uri),
        _ => None,
    }
}

pub(super) fn json(value: &impl serde::Serialize) -> String {
    serde_json::to_string(value).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn block() -> impl Strategy<Value = ContentBlock> {
        let length = prop_oneof![4 => 0..20_usize, 1 => 0..9000_usize];
        (any::<bool>(), "[a\"é\\x00]", length).prop_map(|(is_text, letter, length)| {
            if is_text {
                ContentBlock::text(letter.repeat(length))
            } else {
                ContentBlock::audio("A".repeat(length), "audio/wav")
            }
        })
    }

    proptest! {
        #[test]
        fn only_text_beyond_the_limit_is_changed(blocks in prop::collection::vec(block(), 0..30)) {
            let outputs = Outputs::default();
            let sent = CallToolResult::error(blocks.clone());
            let result = bounded(sent.clone(), &outputs);
            let split = |blocks: &[ContentBlock]| -> (Vec<_>, Vec<_>) {
                blocks.iter().cloned().partition(|block| block.as_text().is_some())
            };
            let (texts, media) = split(&blocks);
            let (kept_texts, kept_media) = split(&result.content);
            prop_assert_eq!(kept_media, media);
            prop_assert!(json(&kept_texts).len() <= INLINE_MAX + 1);
            prop_assert_eq!(result == sent, json(&texts).len() <= INLINE_MAX + 1);
            if let [(uri, _)] = outputs.list().as_slice() {
                let all: Vec<&str> =
                    texts.iter().map(|block| &*block.as_text().unwrap().text).collect();
                prop_assert_eq!(&*outputs.get(uri).unwrap(), all.join("\n"));
                prop_assert!(json(&kept_texts).contains(uri));
            }
        }
    }

    #[test]
    fn a_cut_text_keeps_its_place_and_large_structured_content_is_stored() {
        let outputs = Outputs::default();
        let long = "x".repeat(INLINE_MAX);
        let image = ContentBlock::image("AAAA", "image/png");
        let blocks = [ContentBlock::text("a"), image, ContentBlock::embedded_text("a:b", &long)];
        let mut sent = CallToolResult::success([&blocks[..], &blocks[..2]].concat());
        sent.structured_content = Some(serde_json::json!({ "text": long }));
        let result = bounded(sent.clone(), &outputs);
        assert_eq!([&result.content[..2], &result.content[3..5]], [&blocks[..2]; 2]);
        assert_eq!(block_uri(&result.content[2]), Some("a:b"));
        assert!(json(&result.content[2]).contains("towline://output/2"));
        assert!(json(&result.content[5]).contains("towline://output/1"));
        assert_eq!(*outputs.get("towline://output/1").unwrap(), json(&sent.structured_content));
        assert_eq!(result.structured_content, None);
    }
}

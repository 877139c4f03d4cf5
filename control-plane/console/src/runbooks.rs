//! The manual's runbooks as a page that needs no script, session or quorum.

use std::io::Write as _;
use std::sync::LazyLock;

use flate2::Compression;
use flate2::write::GzEncoder;
use pulldown_cmark::{Event, Parser, Tag, TagEnd, html};

const SOURCE: &str = include_str!("../../../docs/operating/runbooks.md");
const TEMPLATE: &str = include_str!("runbooks.html");

/// The page, compressed with gzip.
pub(crate) static PAGE: LazyLock<Option<Vec<u8>>> = LazyLock::new(|| {
    let page = TEMPLATE.replace("<!-- content -->", &render(SOURCE));
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(page.as_bytes()).ok()?;
    encoder.finish().ok()
});

/// Converts Markdown to HTML. Links become text, because the rest of the manual is not served.
fn render(markdown: &str) -> String {
    let mut events = Vec::new();
    for event in Parser::new(markdown) {
        if let Event::Text(text) = &event
            && let Some(Event::Start(Tag::Heading { id, .. })) = events.last_mut()
        {
            // An alert's section has the same anchor as in the manual.
            *id = Some(text.to_lowercase().replace(' ', "-").into());
        }
        if !matches!(event, Event::Start(Tag::Link { .. }) | Event::End(TagEnd::Link)) {
            events.push(event);
        }
    }
    let mut page = String::new();
    html::push_html(&mut page, events.into_iter());
    page
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headings_have_anchors_and_links_are_text() {
        assert_eq!(
            render("## TowlineDown\n\nSee [nodes](nodes.md) for `<name>`."),
            "<h2 id=\"towlinedown\">TowlineDown</h2>\n<p>See nodes for <code>&lt;name&gt;</code>.</p>\n"
        );
    }
}

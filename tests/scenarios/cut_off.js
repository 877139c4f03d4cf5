// Returns the texts and controls of a page that cannot be seen in full by scrolling down.
() => {
  const found = new Set();
  function check(element, box, name) {
    if (box.width === 0 || !element.checkVisibility()) return;
    // A link that appears with the focus, a heading for screen readers, and an event's summary
    // until the event is opened.
    if (element.closest(".skip, th.actions, details:not([open]) summary .clip")) return;
    const report = (cause) => found.add(`${name.slice(0, 60)}: ${cause}`);
    if (box.left < -1 || box.right > document.documentElement.clientWidth + 1) report("outside the window");
    let scrolls = false;
    for (let parent = element; parent !== document.body; parent = parent.parentElement) {
      const style = getComputedStyle(parent);
      // Text that leaves its cell covers that of the next one.
      if (style.overflowX === "visible" && !parent.matches("td, dd, dt, button")) continue;
      const frame = parent.getBoundingClientRect();
      const where = `${parent.localName}.${parent.className}`;
      if (box.left < frame.left - 1 || box.right > frame.right + 1) report(`wider than ${where}`);
      scrolls ||= style.overflowY === "auto";
      if (!scrolls && box.bottom > frame.bottom + 1) report(`taller than ${where}`);
      if (parent.matches("dialog")) break;
    }
  }
  const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
  const range = document.createRange();
  while (texts.nextNode()) {
    const text = texts.currentNode;
    // Spaces may hang over the end of a line, so each word is measured.
    for (const word of text.data.matchAll(/\S+/g)) {
      range.setStart(text, word.index);
      range.setEnd(text, word.index + word[0].length);
      check(text.parentElement, range.getBoundingClientRect(), text.data);
    }
  }
  for (const control of document.querySelectorAll("a, button, input, select, summary")) {
    check(control, control.getBoundingClientRect(), control.outerHTML);
  }
  return [...found];
}

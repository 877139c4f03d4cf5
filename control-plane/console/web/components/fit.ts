/** The layouts of a table in styles/data.css, widest first. The last one fits any width. */
const LAYOUTS = ["wide", "tight", "stacked"];

/** Applies the first layout that does not overflow, starting at `from`. */
function fit(element: HTMLElement, from = "wide") {
  for (const layout of LAYOUTS.slice(LAYOUTS.indexOf(from))) {
    if (element.dataset.layout !== layout) element.dataset.layout = layout;
    if (element.scrollWidth <= element.clientWidth) return;
  }
}

/** Keeps a table within its parent. Pass it as the parent's `ref`. */
export function keepFitted(parent: HTMLElement | null) {
  if (!parent) return;

  // New data only narrows the layout, so that a live table does not switch back and forth.
  const narrow = () => fit(parent, parent.dataset.layout);
  const refit = () => fit(parent);
  refit();

  // A cell can change without the rest of its table, as a relative time does.
  const content = new MutationObserver(narrow);
  content.observe(parent, {
    subtree: true,
    childList: true,
    characterData: true,
    attributes: true,
  });

  // A card narrows when a neighbour appears. The table is fitted in the next frame, because the
  // browser reports an error if a ResizeObserver resizes the element that it observes.
  const size = new ResizeObserver(() => requestAnimationFrame(narrow));
  size.observe(parent);

  // A phone changes the window's height while it scrolls.
  let width = innerWidth;
  const onResize = () => {
    if (width !== innerWidth) refit();
    width = innerWidth;
  };
  addEventListener("resize", onResize);
  document.fonts.addEventListener("loadingdone", refit);

  return () => {
    content.disconnect();
    size.disconnect();
    removeEventListener("resize", onResize);
    document.fonts.removeEventListener("loadingdone", refit);
  };
}

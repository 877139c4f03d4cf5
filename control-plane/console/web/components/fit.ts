import { useEffect, useLayoutEffect, useRef } from "react";

/** The layouts of a table in styles/data.css, widest first. The last one fits any width. */
const LAYOUTS = ["wide", "tight", "stacked"];

/** Applies the first layout that does not overflow, starting at `from`. */
function fit(element: HTMLElement, from = "wide") {
  for (const layout of LAYOUTS.slice(LAYOUTS.indexOf(from))) {
    if (element.dataset.layout !== layout) element.dataset.layout = layout;
    if (element.scrollWidth <= element.clientWidth) return;
  }
}

/** Returns a reference for the parent of a table, and keeps the table within that parent. */
export function useFit() {
  const parent = useRef<HTMLDivElement>(null);
  // New data only narrows the layout, so that a live table does not switch back and forth.
  useLayoutEffect(() => {
    if (parent.current) fit(parent.current, parent.current.dataset.layout);
  });
  useEffect(() => {
    let width = innerWidth;
    const refit = () => {
      if (parent.current) fit(parent.current);
    };
    // A phone changes the window's height while it scrolls.
    const onResize = () => {
      if (width !== innerWidth) refit();
      width = innerWidth;
    };
    addEventListener("resize", onResize);
    document.fonts.addEventListener("loadingdone", refit);
    return () => {
      removeEventListener("resize", onResize);
      document.fonts.removeEventListener("loadingdone", refit);
    };
  }, []);
  return parent;
}

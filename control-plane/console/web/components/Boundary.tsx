import { Component, type ReactNode } from "react";

import { Empty } from "./states";

/** Keeps the navigation usable when a page fails to render. */
export class Boundary extends Component<{ children: ReactNode }, { hasFailed: boolean }> {
  override state = { hasFailed: false };

  static getDerivedStateFromError() {
    return { hasFailed: true };
  }

  override render() {
    if (!this.state.hasFailed) return this.props.children;
    return <Empty title="This page cannot be shown">Reload it to get the current console.</Empty>;
  }
}

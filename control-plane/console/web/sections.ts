import {
  Box,
  Boxes,
  Cpu,
  GitFork,
  Layers,
  LayoutDashboard,
  ScrollText,
  Server,
  ShieldQuestion,
} from "lucide-react";

/** The pages in the sidebar. Pressing `g` and then `key` opens one. */
export const SECTIONS = [
  { group: "", pages: [{ path: "/", name: "Overview", key: "o", Icon: LayoutDashboard }] },
  {
    group: "Workloads",
    pages: [
      { path: "/sandboxes", name: "Sandboxes", key: "s", Icon: Box },
      { path: "/run-sets", name: "Run sets", key: "r", Icon: GitFork },
      { path: "/images", name: "Images", key: "i", Icon: Layers },
    ],
  },
  {
    group: "Fleet",
    pages: [
      { path: "/nodes", name: "Nodes", key: "n", Icon: Server },
      { path: "/pools", name: "Pools", key: "p", Icon: Boxes },
      { path: "/gpus", name: "GPUs", key: "g", Icon: Cpu },
    ],
  },
  {
    group: "Security",
    pages: [
      { path: "/approvals", name: "Approvals", key: "a", Icon: ShieldQuestion },
      { path: "/audit", name: "Audit log", key: "l", Icon: ScrollText },
    ],
  },
];

import type { Totals } from "./api/types";
import { count, mib, milli } from "./format";

// Each colour is the name of a CSS variable.
export const CPU = { key: "cpus", name: "CPU", format: count, color: "--series-1" } as const;
export const MEMORY = {
  key: "memory_mib",
  name: "Memory",
  format: mib,
  color: "--series-2",
} as const;
export const DISK = { key: "disk_mib", name: "Disk", format: mib, color: "--series-3" } as const;
export const GPU = { key: "gpus_milli", name: "GPU", format: milli, color: "--series-4" } as const;

export type Resource = typeof CPU | typeof MEMORY | typeof DISK | typeof GPU;

export const resourcesOf = (capacity: Totals): Resource[] =>
  capacity.gpus_milli > 0 ? [CPU, MEMORY, DISK, GPU] : [CPU, MEMORY, DISK];

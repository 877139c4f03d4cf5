import { CLUSTER, useLive, usePolled } from "./cache";
import { api } from "./client";
import { useHistory } from "./history";

const SAMPLE_INTERVAL = 5000;
const HEALTH_INTERVAL = 3000;
const NEWEST = 6;

export function useOverview() {
  const call = (signal: AbortSignal) => api.GET("/api/v1/overview", { signal });
  return useHistory([CLUSTER, "overview"], call, SAMPLE_INTERVAL);
}

export function useNewest() {
  const params = { query: { limit: NEWEST } };
  return useLive(["newest"], (signal) => api.GET("/api/v1/sandboxes", { params, signal }));
}

export function useHealth() {
  return usePolled(["health"], (signal) => api.GET("/api/v1/health", { signal }), HEALTH_INTERVAL);
}

export function useApprovals(all: boolean, interval?: number) {
  const params = { query: { all } };
  const call = (signal: AbortSignal) => api.GET("/api/v1/approvals", { params, signal });
  return usePolled(["approvals", all], call, interval);
}

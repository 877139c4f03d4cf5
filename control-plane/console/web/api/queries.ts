import { CLUSTER, usePolled } from "./cache";
import { api } from "./client";
import { useHistory } from "./history";

const SAMPLE_INTERVAL = 5000;

export function useOverview() {
  const call = (signal: AbortSignal) => api.GET("/api/v1/overview", { signal });
  return useHistory([CLUSTER, "overview"], call, SAMPLE_INTERVAL);
}

export function useApprovals(all: boolean, interval?: number) {
  const params = { query: { all } };
  const call = (signal: AbortSignal) => api.GET("/api/v1/approvals", { params, signal });
  return usePolled(["approvals", all], call, interval);
}

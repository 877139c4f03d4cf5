import { useState } from "react";

import { useChange } from "../api/cache";
import { api } from "../api/client";
import type { NodeItem } from "../api/types";
import { Confirm, Failure } from "../components/Dialog";

export function NodeActions({ node }: { node: NodeItem }) {
  const [isAsking, setIsAsking] = useState(false);
  const params = { path: { name: node.name } };
  const cordon = useChange(() =>
    node.cordoned
      ? api.POST("/api/v1/nodes/{name}/uncordon", { params })
      : api.POST("/api/v1/nodes/{name}/cordon", { params }),
  );
  if (node.declared_lost) return null;
  return (
    <div className="buttons">
      <button onClick={() => cordon.mutate()}>{node.cordoned ? "Uncordon" : "Cordon"}</button>
      <button onClick={() => setIsAsking(true)}>Drain…</button>
      <Failure title={`Cannot change ${node.name}`} change={cordon} />
      {isAsking && <Drain name={node.name} onClose={() => setIsAsking(false)} />}
    </div>
  );
}

function Drain({ name, onClose }: { name: string; onClose: () => void }) {
  const drain = useChange((form: FormData) => {
    const stopAfter = form.get("stop_after_s");
    const body = {
      at_once: Number(form.get("at_once")),
      stop_after_s: stopAfter ? Number(stopAfter) : undefined,
    };
    return api.POST("/api/v1/nodes/{name}/drain", { params: { path: { name } }, body });
  });
  return (
    <Confirm title={`Drain ${name}`} verb="Drain" isDangerous change={drain} onClose={onClose}>
      <p>
        The node gets no new sandboxes. Replaceable sandboxes start again on other nodes, with new
        disks. Uncordon the node to cancel the drain.
      </p>
      <label className="field">
        Sandboxes to reschedule at once
        <input name="at_once" type="number" min={1} max={1000} defaultValue={1} required />
      </label>
      <label className="field">
        Other sandboxes
        <select name="stop_after_s">
          <option value="">Wait until they stop</option>
          <option value={1}>Stop them now</option>
          <option value={600}>Stop them after 10 minutes</option>
          <option value={3600}>Stop them after 1 hour</option>
          <option value={86400}>Stop them after 1 day</option>
        </select>
      </label>
    </Confirm>
  );
}

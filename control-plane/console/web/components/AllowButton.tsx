import { useState } from "react";

import { useChange } from "../api/cache";
import { api } from "../api/client";
import type { Connection } from "../api/types";
import { Confirm } from "./Dialog";
import { Status } from "./values";

const PATH_MAX = 80;

export function destination({ target, port, method, path }: Connection): string {
  const host = target.includes(":") ? `[${target}]` : target;
  const shown = path.length > PATH_MAX ? `${path.slice(0, PATH_MAX)}…` : path;
  return `${method} ${port ? `${host}:${port}` : target}${shown}`.trim();
}

interface Props {
  sandbox: { id: string; name: string };
  pattern: string;
}

export function AllowButton({ isDone, ...props }: Props & { isDone?: boolean }) {
  // The dialog keeps the values from the click, whatever the list shows later.
  const [asked, setAsked] = useState<Props>();
  return (
    <>
      {isDone ? (
        <Status status="allowed" />
      ) : (
        <button aria-label={`Allow ${props.pattern}`} onClick={() => setAsked(props)}>
          Allow…
        </button>
      )}
      {asked && <AllowDialog {...asked} onClose={() => setAsked(undefined)} />}
    </>
  );
}

function AllowDialog({ sandbox, pattern, onClose }: Props & { onClose: () => void }) {
  const allow = useChange((form: FormData) =>
    api.POST("/api/v1/sandboxes/{sandbox}/allowances", {
      params: { path: { sandbox: sandbox.id } },
      body: { pattern, ttl_s: Number(form.get("ttl_s")) || undefined },
    }),
  );
  return (
    <Confirm title="Allow a destination" verb="Allow" change={allow} onClose={onClose}>
      <p>
        The sandbox <strong>{sandbox.name}</strong> will be able to send anything to{" "}
        <code>{pattern}</code>
        {/:\d+$/.test(pattern) ? "" : ", on any port"}. Its policy and other sandboxes do not
        change.
      </p>
      <label className="field">
        Duration
        <select name="ttl_s" defaultValue={3600}>
          <option value={600}>10 minutes</option>
          <option value={3600}>1 hour</option>
          <option value={86400}>1 day</option>
          <option value="">Until revoked</option>
        </select>
      </label>
    </Confirm>
  );
}

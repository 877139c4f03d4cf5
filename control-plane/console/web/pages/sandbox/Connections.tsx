import { useChange, usePolled } from "../../api/cache";
import { api } from "../../api/client";
import type { Connection, SandboxItem } from "../../api/types";
import { AllowButton, destination } from "../../components/AllowButton";
import { Failure } from "../../components/Dialog";
import { Card } from "../../components/Page";
import { Loaded } from "../../components/states";
import { Table } from "../../components/Table";
import { Relative, useClock } from "../../components/values";
import { count } from "../../format";

function useActiveAllowances({ allowances }: SandboxItem) {
  const now = useClock((now) => now);
  return allowances.filter((it) => (it.expires_ms ?? Infinity) > now);
}

/** Leaves out each lookup of a host that a connection also names. */
function withoutLookups(all: Connection[]) {
  const dialled = new Set(all.filter((it) => it.protocol !== "lookup").map((it) => it.target));
  return all.filter((it) => it.protocol !== "lookup" || !dialled.has(it.target));
}

export function Connections({ sandbox }: { sandbox: SandboxItem }) {
  const params = { path: { sandbox: sandbox.id } };
  const query = usePolled(["connections", sandbox.id], (signal) =>
    api.GET("/api/v1/sandboxes/{sandbox}/connections", { params, signal }),
  );
  const allowed = useActiveAllowances(sandbox).map((it) => it.pattern);
  return (
    <Card title="Blocked connections">
      <Loaded query={query}>
        {({ held, blocked }) => (
          <div className="limited">
            <Table
              name="Blocked connections"
              rows={withoutLookups([...held, ...blocked])}
              rowKey={(it) =>
                JSON.stringify([destination(it), it.path, it.secret, it.protocol, it.rule, it.held])
              }
              empty={<p className="muted inset">The policy has blocked nothing.</p>}
              columns={[
                {
                  name: "Destination",
                  kind: "wrap",
                  cell: (it) => (
                    <>
                      <code>{destination(it)}</code>{" "}
                      {it.protocol !== "tcp" && <span className="muted">{it.protocol}</span>}
                      {it.held && <span className="badge warn">Waiting</span>}
                    </>
                  ),
                },
                { name: "Rule", kind: "wrap", cell: (it) => it.rule },
                { name: "Tries", kind: "number", cell: (it) => count(Math.max(1, it.count)) },
                { name: "Last", kind: "number", cell: (it) => <Relative ms={it.unix_ms} /> },
                {
                  name: "Actions",
                  kind: "actions",
                  cell: ({ pattern }) =>
                    pattern && (
                      <AllowButton
                        sandbox={sandbox}
                        pattern={pattern}
                        isDone={allowed.includes(pattern)}
                      />
                    ),
                },
              ]}
            />
          </div>
        )}
      </Loaded>
    </Card>
  );
}

export function Allowances({ sandbox }: { sandbox: SandboxItem }) {
  const active = useActiveAllowances(sandbox);
  const revoke = useChange((pattern: string) =>
    api.DELETE("/api/v1/sandboxes/{sandbox}/allowances", {
      params: { path: { sandbox: sandbox.id }, query: { pattern } },
    }),
  );
  if (active.length === 0) return null;
  return (
    <Card title="Allowances">
      <ul className="items">
        {active.map(({ pattern, expires_ms }) => (
          <li key={pattern}>
            <div>
              <code>{pattern}</code>
              <div className="muted">
                {expires_ms ? (
                  <>
                    Ends <Relative ms={expires_ms} future />
                  </>
                ) : (
                  "No end"
                )}
              </div>
            </div>
            <button aria-label={`Revoke ${pattern}`} onClick={() => revoke.mutate(pattern)}>
              Revoke
            </button>
          </li>
        ))}
      </ul>
      <Failure title="Cannot revoke the allowance" change={revoke} />
    </Card>
  );
}

import { useCursor, usePolled } from "../api/cache";
import { api } from "../api/client";
import { useSession } from "../api/login";
import type { AuditEntry } from "../api/types";
import { Search, Toggle, useFilters } from "../components/filters";
import { Page } from "../components/Page";
import { Empty, Loaded, Notice } from "../components/states";
import { Pager, Table } from "../components/Table";
import { dateTime, label } from "../format";

export function Audit() {
  const { isOperator } = useSession();
  const filters = useFilters("actor", "action", "target", "refused");
  const cursor = useCursor(filters.values);
  const refused = Boolean(filters.values.refused);
  const params = { query: { ...filters.values, refused, after: cursor.after } };
  const query = usePolled(["audit", params], (signal) =>
    api.GET("/api/v1/audit", { params, signal }),
  );
  return (
    <Page
      title="Audit log"
      description={
        isOperator
          ? "Every change, login, refusal and entry into a sandbox."
          : "Your own actions, and those of others on your sandboxes."
      }
    >
      <div className="toolbar">
        <Search filters={filters} name="action" hint="Action, such as login" />
        <Search filters={filters} name="actor" hint="Actor's full name" />
        <Search filters={filters} name="target" hint="Target's full name or ID" />
        <Toggle
          text="Only refusals"
          isOn={refused}
          onChange={(isOn) => filters.set("refused", isOn ? "true" : "")}
        />
      </div>
      <Loaded query={query}>
        {(page) => (
          <>
            {!page.enabled && (
              <Notice tone="warn">
                The audit log is off. An operator can start it with <code>tow audit enable</code>.
              </Notice>
            )}
            <div className="card">
              <Table
                name="Audit log"
                rows={page.items}
                rowKey={(entry) => entry.sequence}
                empty={<Empty title={filters.isEmpty ? "No entries" : "No entries match"} />}
                columns={[
                  { name: "Time", cell: (entry) => <time>{dateTime(entry.time_ms)}</time> },
                  { name: "Actor", cell: (entry) => <Actor entry={entry} /> },
                  { name: "Action", cell: (entry) => <code>{entry.action}</code> },
                  { name: "Target", cell: (entry) => entry.target },
                  { name: "Project", cell: (entry) => entry.project },
                  { name: "Detail", kind: "wrap", cell: (entry) => entry.detail },
                  { name: "Result", cell: (entry) => <Result entry={entry} /> },
                ]}
              />
              <Pager cursor={cursor} page={page} />
            </div>
          </>
        )}
      </Loaded>
    </Page>
  );
}

function Actor({ entry: { actor, role, on_behalf_of } }: { entry: AuditEntry }) {
  return (
    <>
      <bdi>{actor}</bdi>{" "}
      <span className="muted">
        {role}
        {on_behalf_of && ` for ${on_behalf_of}`}
      </span>
    </>
  );
}

function Result({ entry: { refusal, count } }: { entry: AuditEntry }) {
  if (!refusal) return <span className="muted">Done</span>;
  return (
    <span className="badge bad">
      Refused: {label(refusal).toLowerCase()}
      {count > 1 && ` ×${count}`}
    </span>
  );
}

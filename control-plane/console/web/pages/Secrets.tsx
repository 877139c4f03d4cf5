import { useLive } from "../api/cache";
import { api } from "../api/client";
import { Search } from "../components/filters";
import { Page } from "../components/Page";
import { Empty, Loaded } from "../components/states";
import { Pager, Table } from "../components/Table";
import { Relative, Tags } from "../components/values";
import { count } from "../format";
import { useProjectList } from "./Projects";

export function Secrets() {
  const { filters, cursor, description, params } = useProjectList();
  const query = useLive(["secrets", params], (signal) =>
    api.GET("/api/v1/projects/{project}/secrets", { params, signal }),
  );
  return (
    <Page title="Secrets" description={description}>
      <div className="toolbar">
        <Search filters={filters} name="q" hint="Search secrets by name" />
      </div>
      <Loaded query={query}>
        {(page) => (
          <div className="card">
            <Table
              name="Secrets"
              rows={page.items}
              rowKey={(secret) => secret.name}
              empty={
                <Empty title={filters.values.q ? "No secrets match" : "No secrets"}>
                  Add one with <code>tow secret set</code>. Values are never shown.
                </Empty>
              }
              columns={[
                { name: "Name", cell: (secret) => <code>{secret.name}</code> },
                { name: "Sent to", kind: "wrap", cell: (secret) => <Tags tags={secret.hosts} /> },
                { name: "Sandboxes", kind: "number", cell: (secret) => count(secret.sandboxes) },
                {
                  name: "Changed",
                  kind: "number",
                  cell: (secret) => <Relative ms={secret.updated_ms} />,
                },
              ]}
            />
            <Pager cursor={cursor} page={page} />
          </div>
        )}
      </Loaded>
    </Page>
  );
}

import { SLOW_INTERVAL, useCursor, usePolled } from "../api/cache";
import { api } from "../api/client";
import { Search, useFilters } from "../components/filters";
import { Page } from "../components/Page";
import { Empty, Loaded } from "../components/states";
import { PAGE_SIZE, Pager, Table } from "../components/Table";
import { Relative } from "../components/values";
import { label } from "../format";

export function Users() {
  const filters = useFilters("q");
  const cursor = useCursor(filters.values);
  const params = { query: { ...filters.values, limit: PAGE_SIZE, after: cursor.after } };
  const call = (signal: AbortSignal) => api.GET("/api/v1/users", { params, signal });
  const query = usePolled(["users", params], call, SLOW_INTERVAL);
  return (
    <Page title="Users" description="The people who have access to the cluster, or had it.">
      <div className="toolbar">
        <Search filters={filters} name="q" hint="Search users by name" />
      </div>
      <Loaded query={query}>
        {(page) => (
          <div className="card">
            <Table
              name="Users"
              rows={page.items}
              rowKey={(user) => user.name}
              empty={<Empty title={filters.isEmpty ? "No users" : "No users match"} />}
              columns={[
                {
                  name: "Name",
                  kind: "wrap",
                  cell: ({ name, revoked_ms }) => (
                    <>
                      {name} {revoked_ms && <span className="badge bad">Revoked</span>}
                    </>
                  ),
                },
                { name: "Role", cell: (user) => label(user.role) },
                { name: "Project", cell: (user) => user.project },
                {
                  name: "Enrolled",
                  kind: "number",
                  cell: ({ since_ms }) => since_ms !== null && <Relative ms={since_ms} />,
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

import { useChange, useLive } from "../../api/cache";
import { api } from "../../api/client";
import { Failure } from "../../components/Dialog";
import { Card } from "../../components/Page";
import { Loaded } from "../../components/states";
import { Table } from "../../components/Table";
import { Relative } from "../../components/values";

/** A sandbox's shares, if it has any. A private one opens only in a browser that has had its link. */
export function Previews({ sandbox }: { sandbox: string }) {
  const query = useLive(["shares", sandbox], (signal) =>
    api.GET("/api/v1/sandboxes/{sandbox}/shares", { params: { path: { sandbox } }, signal }),
  );
  const revoke = useChange((share: string) =>
    api.DELETE("/api/v1/sandboxes/{sandbox}/shares/{share}", {
      params: { path: { sandbox, share } },
    }),
  );
  if (!query.error && !query.data?.items.length) return null;
  return (
    <Card title="Previews">
      <Loaded query={query}>
        {({ items }) => (
          <Table
            name="Previews"
            rows={items}
            rowKey={(share) => share.id}
            empty={null}
            columns={[
              {
                name: "Port",
                cell: ({ port, url }) =>
                  url ? (
                    <a href={url} target="_blank" rel="noreferrer">
                      {port}
                    </a>
                  ) : (
                    (port ?? "E2B API")
                  ),
              },
              { name: "Access", cell: (share) => (share.public ? "Public" : "With a token") },
              { name: "Creator", kind: "wrap", cell: ({ creator }) => creator },
              {
                name: "Expires",
                kind: "number",
                cell: ({ expires_ms }) => expires_ms && <Relative ms={expires_ms} future />,
              },
              {
                name: "Actions",
                kind: "actions",
                cell: ({ id }) => <button onClick={() => revoke.mutate(id)}>Revoke</button>,
              },
            ]}
          />
        )}
      </Loaded>
      <Failure title="Cannot revoke the preview" change={revoke} />
    </Card>
  );
}

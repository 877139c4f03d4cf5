const query = (values: Record<string, string>) => new URLSearchParams(values).toString();

/** The console's own addresses. */
export const paths = {
  node: (name: string) => `/nodes/${encodeURIComponent(name)}`,
  nodes: (filters: Record<string, string>) => `/nodes?${query(filters)}`,
  sandbox: (id: string) => `/sandboxes/${encodeURIComponent(id)}`,
  sandboxes: (filters: Record<string, string>) => `/sandboxes?${query(filters)}`,
  runSet: (id: string) => `/run-sets/${encodeURIComponent(id)}`,
  image: (name: string, project: string) => `/images/findings?${query({ name, project })}`,
  audit: (filters: Record<string, string>) => `/audit?${query(filters)}`,
};

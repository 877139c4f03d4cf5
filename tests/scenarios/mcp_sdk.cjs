// Like mcp_sdk.py, with the TypeScript SDK: mcp_sdk.cjs FOLDER_OF_NODE_MODULES MAJOR_VERSION
const [folder, major] = process.argv.slice(2);
const load = require("node:module").createRequire(`${folder}/package.json`);
const modules =
  major === "1" ? ["sdk/client/index.js", "sdk/client/stdio.js", "sdk/client/streamableHttp.js"] : ["client", "client/stdio"];
const sdk = Object.assign({}, ...modules.map((name) => load(`@modelcontextprotocol/${name}`)));

async function main() {
  const lines = require("node:readline").createInterface({ input: process.stdin })[Symbol.asyncIterator]();
  const { url, token, argv, env } = JSON.parse((await lines.next()).value);
  const requestInit = { headers: { Authorization: `Bearer ${token}` } };
  const transport = url
    ? new sdk.StreamableHTTPClientTransport(new URL(url), { requestInit })
    : new sdk.StdioClientTransport({ command: argv[0], args: argv.slice(1), env });
  let version;
  const setVersion = transport.setProtocolVersion?.bind(transport);
  transport.setProtocolVersion = (negotiated) => {
    version = negotiated;
    setVersion?.(negotiated);
  };
  const client = new sdk.Client({ name: "scenarios", version: "1" }, { versionNegotiation: { mode: "auto" } });
  await client.connect(transport);
  console.log(JSON.stringify(client.getNegotiatedProtocolVersion?.() ?? version));
  const methods = { "tools/list": "listTools", "tools/call": "callTool", "resources/read": "readResource" };
  for await (const line of lines) {
    const { method, params } = JSON.parse(line);
    console.log(JSON.stringify({ result: await client[methods[method]](params) }));
  }
  await client.close();
}

main();

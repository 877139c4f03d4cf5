// A remote MCP server with OAuth, whose endpoints are those of the official TypeScript SDK. Its one
// tool ends the caller's access token. Runs in the servers' directory.
const crypto = require("node:crypto");
const fs = require("node:fs");
const https = require("node:https");

const [modules, address, origin] = process.argv.slice(2);
const sdk = (path) => require(`${modules}/@modelcontextprotocol/sdk/dist/cjs/${path}.js`);
const express = require(`${modules}/express`);
const { InvalidGrantError, InvalidTokenError } = sdk("server/auth/errors");

// This spelling has no final slash, which a client that parses it as a URL would add.
const resource = origin;

class Provider extends sdk("examples/server/demoInMemoryOAuthProvider").DemoInMemoryAuthProvider {
  async exchangeAuthorizationCode(...parameters) {
    this.refreshToken = crypto.randomUUID();
    return { ...(await super.exchangeAuthorizationCode(...parameters)), refresh_token: this.refreshToken };
  }

  // The refresh token does not rotate, so the response has none.
  async exchangeRefreshToken(client, refreshToken) {
    if (refreshToken !== this.refreshToken) throw new InvalidGrantError("unknown token");
    const token = crypto.randomUUID();
    this.tokens.set(token, { clientId: client.client_id, scopes: [], expiresAt: Date.now() + 3600000 });
    return { access_token: token, token_type: "bearer" };
  }

  async verifyAccessToken(token) {
    if (!this.tokens.has(token)) throw new InvalidTokenError("expired");
    return super.verifyAccessToken(token);
  }

  async revokeToken(client, { token }) {
    if (token === this.refreshToken) fs.writeFileSync("sdk-revoked", "");
  }
}

const provider = new Provider();
const app = express();
app.get("/metadata", (request, response) => response.json({ resource, authorization_servers: [`${origin}/`] }));
app.post("/token", express.urlencoded({ extended: false }), (request, response, next) => {
  if (request.body.resource === resource) next();
  else response.status(400).json({ error: "invalid_target" });
});
app.use(sdk("server/auth/router").mcpAuthRouter({ provider, issuerUrl: new URL(origin) }));

const { requireBearerAuth } = sdk("server/auth/middleware/bearerAuth");
app.use(requireBearerAuth({ verifier: provider, resourceMetadataUrl: `${origin}/metadata` }));

async function serve(transport) {
  const server = new (sdk("server/mcp").McpServer)({ name: "sdk", version: "1" });
  server.registerTool("expire", {}, async ({ authInfo }) => {
    provider.tokens.delete(authInfo.token);
    return { content: [{ type: "text", text: "expired" }] };
  });
  await server.connect(transport);
  return transport;
}

app.all("/mcp", express.json(), async (request, response) => {
  const transport = await serve(new (sdk("server/streamableHttp").StreamableHTTPServerTransport)({}));
  await transport.handleRequest(request, response, request.body);
});

// The older transport, for one session at a time.
let session;
app.get("/sse", (request, response) => serve((session = new (sdk("server/sse").SSEServerTransport)("/messages", response))));
app.post("/messages", (request, response) => session.handlePostMessage(request, response));

const identity = { key: fs.readFileSync("key.pem"), cert: fs.readFileSync("server.pem") };
https.createServer(identity, app).listen(Number(new URL(origin).port), address, () => fs.writeFileSync("sdk-ready", ""));

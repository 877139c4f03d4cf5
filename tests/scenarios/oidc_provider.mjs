// An OpenID Connect provider on loopback, whose login page asks only for a name.
//
//     node oidc_provider.mjs NODE_MODULES PORT REDIRECT_URI...
//
// A name can also be a JSON object with the account's claims, including `sub`. Claims other than
// `sub` come from the userinfo endpoint, or with CLAIMS_IN_ID_TOKEN=1 only from the ID token.
// TLS_CERT and TLS_KEY name the files for HTTPS.
import { generateKeyPairSync, randomBytes } from "node:crypto";
import { readFileSync } from "node:fs";
import http from "node:http";
import https from "node:https";
import { pathToFileURL } from "node:url";

const [modules, port, ...redirectUris] = process.argv.slice(2);
const { CLAIMS_IN_ID_TOKEN, TLS_CERT, TLS_KEY } = process.env;
const { default: Provider } = await import(pathToFileURL(`${modules}/oidc-provider/lib/index.js`));

const GROUPS = { olivia: ["staff", "admins"], uma: ["ml"], nina: [] };
const LOGIN_PAGE = `<!doctype html><html lang="en"><title>Sign in</title><form method="post">
<label>Name <input name="login" autofocus></label> <button type="submit">Sign in</button></form>`;
const accounts = new Map();
const key = generateKeyPairSync("rsa", { modulusLength: 2048 }).privateKey;

const provider = new Provider(`${TLS_CERT ? "https" : "http"}://127.0.0.1:${port}`, {
  clients: [{ client_id: "towline", client_secret: "towline-test-secret", redirect_uris: redirectUris }],
  claims: { openid: ["sub"], profile: ["preferred_username", "groups"], email: ["email", "email_verified"] },
  conformIdTokenClaims: !CLAIMS_IN_ID_TOKEN,
  cookies: { keys: [randomBytes(32).toString("hex")] },
  features: { devInteractions: { enabled: false }, userinfo: { enabled: !CLAIMS_IN_ID_TOKEN } },
  findAccount: (_, accountId) => ({ accountId, claims: () => accounts.get(accountId) }),
  jwks: { keys: [key.export({ format: "jwk" })] },
  pkce: { required: () => true },
  renderError: (context, error) => { context.body = error; },
});

async function interact(request, response) {
  const { params } = await provider.interactionDetails(request, response);
  if (request.method === "GET") {
    return response.setHeader("content-type", "text/html").end(LOGIN_PAGE);
  }
  let body = "";
  for await (const chunk of request) body += chunk;
  const login = new URLSearchParams(body).get("login");
  if (!login) {
    return provider.interactionFinished(request, response, { error: "access_denied" });
  }
  const named = { sub: `id-${login}`, preferred_username: login, groups: GROUPS[login] ?? [] };
  const claims = login.startsWith("{") ? JSON.parse(login) : named;
  accounts.set(claims.sub, claims);
  const grant = new provider.Grant({ accountId: claims.sub, clientId: params.client_id });
  grant.addOIDCScope(params.scope);
  const result = { login: { accountId: claims.sub }, consent: { grantId: await grant.save() } };
  return provider.interactionFinished(request, response, result);
}

const protocol = provider.callback();
function serve(request, response) {
  if (!request.url.startsWith("/interaction/")) return protocol(request, response);
  interact(request, response).catch((error) => response.writeHead(400).end(String(error)));
}
const server = TLS_CERT
  ? https.createServer({ cert: readFileSync(TLS_CERT), key: readFileSync(TLS_KEY) }, serve)
  : http.createServer(serve);
server.listen(Number(port), "127.0.0.1", () => console.log("ready"));

// A server that speaks only HTTP/2, and echoes the credentials of each request. argv: address.
const fs = require("fs");
const keys = { key: fs.readFileSync("key.pem"), cert: fs.readFileSync("server.pem") };
const server = require("http2").createServer(({ headers: { authorization } }, response) => {
  const isRight = authorization === `Bearer ${fs.readFileSync("token")}`;
  response.end(`${isRight ? "authorised" : "unauthorised"} ${authorization}`);
});
// The handshake itself must fail if the client does not offer HTTP/2.
const ALPNCallback = ({ protocols }) => protocols.find((protocol) => protocol === "h2");
require("tls")
  .createServer({ ...keys, ALPNCallback }, (socket) => server.emit("connection", socket))
  .listen(8443, process.argv[2], () => fs.appendFileSync("events", '{"kind": "h2"}\n'));

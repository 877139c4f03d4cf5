// Adds a bearer token to HTTP requests, and changes nothing else. Reads the server's URL and the token,
// prints its own URL, and runs until its input ends.
const http = require("node:http");
const input = require("node:readline").createInterface({ input: process.stdin });
input.on("close", () => process.exit());
input.once("line", (line) => {
  const { url, token } = JSON.parse(line);
  const server = http.createServer((request, response) => {
    const headers = { ...request.headers, authorization: `Bearer ${token}` };
    const onward = http.request(url, { method: request.method, headers }, (answer) => {
      response.writeHead(answer.statusCode, answer.headers).flushHeaders();
      answer.pipe(response);
    });
    response.on("close", () => onward.destroy());
    request.pipe(onward).on("error", () => response.destroy());
  });
  server.listen(0, "127.0.0.1", () => console.log(JSON.stringify(`http://127.0.0.1:${server.address().port}/mcp`)));
});

#!/usr/bin/env node
const fs = require("fs");

require("http")
  .createServer((request, response) => {
    response.statusCode = process.env.MODE === "live" ? 200 : 500;
    response.end(request.url === "/deep" ? fs.readFileSync("package.json") : "home");
  })
  .listen(process.env.PORT);

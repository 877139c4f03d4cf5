const app = require("express")();

app.get("/", (request, response) => response.json({ mode: process.env.NODE_ENV }));
app.get("/deep", (request, response) => response.send(require("./report.js")()));
app.listen(3000);

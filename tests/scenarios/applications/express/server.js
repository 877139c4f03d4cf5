const express = require("express");

const app = express();
app.use(express.json(), express.static("public"));
app.get("/", (request, response) => response.send("home"));
app.post("/echo", (request, response) => response.json(request.body));

// The parser of JSON loads its encodings only for the first body.
app.get("/deep", async (request, response) => {
  const post = { method: "POST", body: "{}", headers: { "content-type": "application/json" } };
  const answers = [await fetch("http://localhost:3000/echo", post), await fetch("http://localhost:3000/site.css")];
  response.sendStatus(answers.every((answer) => answer.ok) ? 200 : 500);
});
app.listen(3000);

import express from "express";
import session from "express-session";
import { HoldfastStore } from "./store.mjs";

const store = new HoldfastStore({ urls: process.env.HOLDFAST_URLS?.split(","), apiKey: process.env.HOLDFAST_API_KEY });

express()
  .use(session({ store, secret: process.env.COOKIE_SECRET ?? "only for this example", resave: false, saveUninitialized: false }))
  .get("/", (request, response) => {
    request.session.visits = (request.session.visits ?? 0) + 1;
    response.send(`visit ${request.session.visits}\n`);
  })
  .listen(3000, "127.0.0.1");

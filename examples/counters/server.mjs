// An Express server that allows each address five requests a minute, however many copies of it run.
import express from "express";
import { rateLimit } from "express-rate-limit";
import { HoldfastStore } from "./store.mjs";

const store = new HoldfastStore({ urls: process.env.HOLDFAST_URLS?.split(","), apiKey: process.env.HOLDFAST_API_KEY });
const app = express();
app.use(rateLimit({ windowMs: 60_000, limit: 5, store }));
app.get("/", (request, response) => response.send("hello\n"));
const server = app.listen(process.env.PORT ?? 3000, "127.0.0.1", () => console.log(`http://127.0.0.1:${server.address().port}`));

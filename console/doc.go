// Package console serves the web console: server-rendered HTML pages that also work without JavaScript.
//
// The console is made of sections (see package page), each with views, which handle GET requests, and actions, which handle form
// submissions. This package routes requests to them and renders the layout around their output. Sections call the same services as
// the REST API, in process and as the viewer (the logged-in user), so roles and the audit log apply.
//
// For live updates, the browser opens a stream of server-sent events that carries only version numbers. When a version changes,
// the script fetches the page again in the background. This is called a refresh, and identical refreshes share a short-lived
// cache.
//
// This package and its subfolders are not an API: they may change without notice. Programs should use package client instead.
package console

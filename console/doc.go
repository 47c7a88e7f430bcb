// Package console serves the web console. It routes requests to the views and actions of its sections, and draws the layout around
// them. Sections call the same services as the REST API with the viewer's identity, so roles and the audit log apply.
//
// This package and its subfolders are not an API: they change without notice. Use package client.
package console

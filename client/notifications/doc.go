// Package notifications sends messages to users by push, e-mail, SMS, voice, an in-app inbox and webhooks.
//
//	_, err := c.Notifications().PutTemplate(ctx, "welcome", notifications.TemplateConfig{
//		Channels: []notifications.Channel{notifications.InApp},
//		Content:  []notifications.Content{{Title: "Hello {{.name}}", Body: "Glad you are here."}},
//	})
//	opts := &notifications.SendOptions{Variables: map[string]any{"name": "Ann"}}
//	sent, err := c.Notifications().Send(ctx, "welcome", []string{"ann"}, opts)
//
// Each send starts a job. The job creates one notification per recipient, and each notification has one delivery per channel. The
// inbox works without further setup. The other channels need a provider ([Service.PutProvider]), and all but webhooks need the user's
// address ([Service.PutProfile] or [Service.PutDevice]).
//
// # Guarantees
//
// A send returns once its job is stored, and its retries create one job. Deliveries happen in the background: [Service.GetJob] counts
// their outcomes, and [Service.ListLog] says what happened to each notification of a user, and why.
//
// Frequency caps are never exceeded, and an expired message is never handed to a provider. Once a call to opt out, cancel or
// acknowledge has returned, the deliveries that it affects will not start. The inbox receives each item exactly once, but a message on
// another channel can be repeated if its provider does not respond.
//
// docs/types/notifications.md describes templates, preferences and providers.
package notifications

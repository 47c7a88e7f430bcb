package notifications

import (
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"

	notificationspb "github.com/holdfastdb/holdfast/api/pb/notifications"
)

// Content has the texts for one language, in the syntax of package text/template.
//
// Translations and variants need to repeat only their texts. They inherit Link, Data, the image, sound and badge, and the fields of
// Email from the first language.
type Content struct {
	// Language is a tag such as "de" or "pt-BR".
	Language string
	// Title is one line: the subject of a mail, or the title of a push message.
	Title string
	Body  string
	// HTML is optional, and only for mail. Its variables are escaped, and everything else is sent as written.
	HTML string
	// SMS is the text of an SMS. The default is Body.
	SMS string

	// Link is what a push message, inbox item or webhook opens: a URL, an app's deep link or a path. Schemes such as javascript: are
	// rejected.
	Link string
	// Data has up to 20 strings for the app that receives a push message, inbox item or webhook. Only the values are templates.
	Data map[string]string

	Push  PushContent
	Email EmailContent
}

// PushContent has the templates that only push messages use.
type PushContent struct {
	// Title and Body replace those of the [Content], unless they are empty.
	Title string
	Body  string
	// Image is the http or https URL of a picture.
	Image string
	// Sound is "default", or the name of a sound file in the app.
	Sound string
	// Badge is the number on the app's icon, such as "{{.unread}}". "0" removes it.
	Badge string
}

// EmailContent has the headers of a mail.
type EmailContent struct {
	// From is the sender, such as "Billing <billing@example.com>". It is not a template. The default is the provider's sender. Using
	// an address that is neither a provider's nor already in the template requires the role admin for the whole area.
	From string
	// ReplyTo is a template for one address.
	ReplyTo string
	// Headers has up to 20 further headers. Only the values are templates. Headers that Holdfast sets itself are rejected.
	Headers map[string]string
}

func contentMessages(content []Content) (messages []*notificationspb.Content) {
	for _, c := range content {
		m := &notificationspb.Content{
			Language: c.Language,
			Title:    c.Title,
			Body:     c.Body,
			Html:     c.HTML,
			Sms:      c.SMS,
			Link:     c.Link,
			Data:     fieldMessages(c.Data),
		}

		// Omit empty messages, which a server below feature level 18 would reject as unknown fields.
		push := &notificationspb.PushContent{Title: c.Push.Title, Body: c.Push.Body, Image: c.Push.Image, Sound: c.Push.Sound, Badge: c.Push.Badge}
		if proto.Size(push) > 0 {
			m.Push = push
		}
		email := &notificationspb.EmailContent{From: c.Email.From, ReplyTo: c.Email.ReplyTo, Headers: fieldMessages(c.Email.Headers)}
		if proto.Size(email) > 0 {
			m.Email = email
		}

		messages = append(messages, m)
	}
	return messages
}

// fieldMessages sorts the fields by name, so that equal templates have the same version.
func fieldMessages(fields map[string]string) (messages []*notificationspb.ContentField) {
	for _, name := range slices.Sorted(maps.Keys(fields)) {
		messages = append(messages, &notificationspb.ContentField{Name: name, Value: fields[name]})
	}
	return messages
}

func contentOf(messages []*notificationspb.Content) (content []Content) {
	for _, m := range messages {
		push := m.GetPush()
		email := m.GetEmail()
		content = append(content, Content{
			Language: m.Language,
			Title:    m.Title,
			Body:     m.Body,
			HTML:     m.Html,
			SMS:      m.Sms,
			Link:     m.Link,
			Data:     fieldsOf(m.Data),
			Push:     PushContent{Title: push.GetTitle(), Body: push.GetBody(), Image: push.GetImage(), Sound: push.GetSound(), Badge: push.GetBadge()},
			Email:    EmailContent{From: email.GetFrom(), ReplyTo: email.GetReplyTo(), Headers: fieldsOf(email.GetHeaders())},
		})
	}
	return content
}

func fieldsOf(messages []*notificationspb.ContentField) map[string]string {
	if len(messages) == 0 {
		return nil
	}

	fields := make(map[string]string, len(messages))
	for _, m := range messages {
		fields[m.Name] = m.Value
	}
	return fields
}

# A standard and a FIFO queue, each with a dead-letter queue. The provider takes the endpoint and the key from the environment.

terraform {
  required_providers {
    aws = {
      source  = "hashicorp/aws"
      version = "~> 6.0"
    }
  }
}

provider "aws" {
  # These checks would call AWS services other than SQS.
  skip_credentials_validation = true
  skip_requesting_account_id  = true
  skip_metadata_api_check     = true
}

variable "team" {
  type    = string
  default = "shop"
}

variable "max_receives" {
  type    = number
  default = 5
}

resource "aws_sqs_queue" "mail_dead" {
  name = "mail-dead"
}

resource "aws_sqs_queue" "mail" {
  name                       = "mail"
  visibility_timeout_seconds = 60
  receive_wait_time_seconds  = 20
  tags                       = { team = var.team }

  redrive_policy = jsonencode({
    deadLetterTargetArn = aws_sqs_queue.mail_dead.arn
    maxReceiveCount     = var.max_receives
  })
}

resource "aws_sqs_queue" "orders_dead" {
  name       = "orders-dead.fifo"
  fifo_queue = true
}

resource "aws_sqs_queue" "orders" {
  name                        = "orders.fifo"
  fifo_queue                  = true
  content_based_deduplication = true
  deduplication_scope         = "messageGroup"
  fifo_throughput_limit       = "perMessageGroupId"
  tags                        = { team = var.team }
}

# A redrive policy can also be a resource of its own.
resource "aws_sqs_queue_redrive_policy" "orders" {
  queue_url = aws_sqs_queue.orders.url

  redrive_policy = jsonencode({
    deadLetterTargetArn = aws_sqs_queue.orders_dead.arn
    maxReceiveCount     = var.max_receives
  })
}

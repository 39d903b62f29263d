# Each resource that the guide to Terraform lists and its example lacks, with the values that were once not read back.

variable "queue_arn" {}
variable "role" {}

resource "aws_s3_bucket" "site" {
  bucket        = "site"
  tags          = { team = "web", stage = "trial" }
  force_destroy = true
}

resource "aws_s3_bucket_abac" "site" {
  bucket = aws_s3_bucket.site.id
  abac_status {
    status = "Disabled"
  }
}

resource "aws_s3_bucket_accelerate_configuration" "site" {
  bucket = aws_s3_bucket.site.id
  status = "Suspended"
}

resource "aws_s3_bucket_request_payment_configuration" "site" {
  bucket = aws_s3_bucket.site.id
  payer  = "BucketOwner"
}

resource "aws_s3_bucket_ownership_controls" "site" {
  bucket = aws_s3_bucket.site.id
  rule {
    object_ownership = "BucketOwnerPreferred"
  }
}

resource "aws_s3_bucket_acl" "site" {
  bucket = aws_s3_bucket_ownership_controls.site.bucket
  acl    = "private"
}

resource "aws_s3_bucket_policy" "site" {
  bucket = aws_s3_bucket.site.id
  policy = jsonencode({
    Version   = "2012-10-17"
    Statement = [{ Effect = "Allow", Principal = "*", Action = "s3:GetObject", Resource = "${aws_s3_bucket.site.arn}/*" }]
  })
}

resource "aws_s3_bucket_versioning" "site" {
  bucket = aws_s3_bucket.site.id
  versioning_configuration {
    status     = "Enabled"
    mfa_delete = "Disabled"
  }
}

resource "aws_s3_bucket_server_side_encryption_configuration" "site" {
  bucket = aws_s3_bucket.site.id
  rule {
    blocked_encryption_types = ["NONE"]
    apply_server_side_encryption_by_default {
      sse_algorithm = "AES256"
    }
  }
}

resource "aws_s3_bucket_lifecycle_configuration" "site" {
  bucket = aws_s3_bucket.site.id

  # The provider sends these tags in a random order.
  rule {
    id     = "drafts"
    status = "Enabled"
    filter {
      and {
        prefix                   = "drafts/"
        tags                     = { a = "1", b = "2", c = "3", d = "4", e = "5" }
        object_size_greater_than = 5
      }
    }
    expiration {
      date = "2099-01-01T00:00:00Z"
    }
  }

  rule {
    id     = "rest"
    status = "Enabled"
    filter {}
    transition {
      days          = 30
      storage_class = "STANDARD_IA"
    }
    expiration {
      expired_object_delete_marker = true
    }
    abort_incomplete_multipart_upload {
      days_after_initiation = 2
    }
  }
}

resource "aws_s3_bucket_website_configuration" "site" {
  bucket = aws_s3_bucket.site.id
  index_document {
    suffix = "index.html"
  }
  error_document {
    key = "error.html"
  }
  routing_rule {
    condition {
      key_prefix_equals = "docs/"
    }
    redirect {
      replace_key_prefix_with = "manual/"
    }
  }
}

resource "aws_s3_bucket_notification" "site" {
  bucket = aws_s3_bucket.site.id
  queue {
    queue_arn     = var.queue_arn
    events        = ["s3:ObjectCreated:*", "s3:ObjectRemoved:Delete"]
    filter_prefix = "uploads/"
    filter_suffix = ".jpg"
  }
}

resource "aws_s3_bucket_replication_configuration" "site" {
  bucket = aws_s3_bucket_versioning.site.bucket
  role   = var.role
  rule {
    id     = "all"
    status = "Enabled"
    filter {}
    existing_object_replication {
      status = "Enabled"
    }
    destination {
      bucket        = "arn:aws:s3:::replica"
      storage_class = "STANDARD"
      metrics {
        status = "Enabled"
      }
    }
  }
}

resource "aws_s3_object" "index" {
  bucket       = aws_s3_bucket_versioning.site.bucket
  key          = "index.html"
  content      = "Hello"
  content_type = "text/html"
  metadata     = { author = "ann" }
  tags         = { kind = "page" }
}

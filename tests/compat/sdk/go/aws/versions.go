package main

import (
	"bytes"
	"crypto/md5"
	"encoding/base64"
	"strings"
	"time"

	"hamster/tests/sdk/check"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"
)

// versions follows one locked version from its upload to its deletion.
func versions(client *s3.Client) {
	locked, key, body := aws.String(check.Bucket+"-locked"), aws.String("k"), check.Value(100_000)
	until := time.Now().Add(time.Hour).Truncate(time.Second)
	var version *string
	check.Step("a locked version is replaced and hidden", func() error {
		_, created := client.CreateBucket(ctx, &s3.CreateBucketInput{Bucket: locked, ObjectLockEnabledForBucket: aws.Bool(true)})
		first, err := client.PutObject(ctx, &s3.PutObjectInput{Bucket: locked, Key: key, Body: bytes.NewReader(body), Tagging: aws.String("a=b%20c"),
			ObjectLockMode: types.ObjectLockModeGovernance, ObjectLockRetainUntilDate: &until})
		if err := check.First(created, err); err != nil {
			return err
		}
		version = first.VersionId
		_, replaced := client.PutObject(ctx, &s3.PutObjectInput{Bucket: locked, Key: key, IfMatch: first.ETag})
		_, stale := client.DeleteObject(ctx, &s3.DeleteObjectInput{Bucket: locked, Key: key, IfMatch: first.ETag})
		_, hidden := client.DeleteObject(ctx, &s3.DeleteObjectInput{Bucket: locked, Key: key})
		list, err := client.ListObjectVersions(ctx, &s3.ListObjectVersionsInput{Bucket: locked})
		if err := check.First(replaced, code("a stale delete", stale, "PreconditionFailed"), hidden, err); err != nil {
			return err
		}
		return check.First(check.Equal("versions", len(list.Versions), 2), check.Equal("markers", len(list.DeleteMarkers), 1))
	})
	check.Step("it keeps its bytes, tags, retention and attributes", func() error {
		object, read := client.GetObject(ctx, &s3.GetObjectInput{Bucket: locked, Key: key, VersionId: version})
		tags, tagged := client.GetObjectTagging(ctx, &s3.GetObjectTaggingInput{Bucket: locked, Key: key, VersionId: version})
		lock, retained := client.GetObjectRetention(ctx, &s3.GetObjectRetentionInput{Bucket: locked, Key: key, VersionId: version})
		attributes, described := client.GetObjectAttributes(ctx, &s3.GetObjectAttributesInput{Bucket: locked, Key: key, VersionId: version,
			ObjectAttributes: []types.ObjectAttributes{types.ObjectAttributesEtag, types.ObjectAttributesObjectSize}})
		if err := check.First(read, tagged, retained, described); err != nil {
			return err
		}
		return check.First(check.Same(object.Body, body), check.Equal("tag", *tags.TagSet[0].Value, "b c"),
			check.Equal("retention", lock.Retention.RetainUntilDate.Unix(), until.Unix()), check.Equal("size", aws.ToInt64(attributes.ObjectSize), int64(len(body))))
	})
	check.Step("only a bypass deletes it", func() error {
		_, plain := client.DeleteObject(ctx, &s3.DeleteObjectInput{Bucket: locked, Key: key, VersionId: version})
		_, bypass := client.DeleteObject(ctx, &s3.DeleteObjectInput{Bucket: locked, Key: key, VersionId: version, BypassGovernanceRetention: aws.Bool(true)})
		_, gone := client.GetObject(ctx, &s3.GetObjectInput{Bucket: locked, Key: key, VersionId: version})
		return check.First(code("delete", plain, "AccessDenied"), bypass, code("get", gone, "NoSuchVersion"))
	})
}

// encryption needs the server with TLS, which also encrypts.
func encryption(client *s3.Client) {
	if !strings.HasPrefix(check.Endpoint, "https") {
		return
	}
	check.Step("an object with a client's key is copied to one with the cluster's", func() error {
		key, body, digest := aws.String("own"), check.Value(100_000), md5.Sum(check.Value(32))
		aes, secret, sum := "AES256", base64.StdEncoding.EncodeToString(check.Value(32)), base64.StdEncoding.EncodeToString(digest[:])
		_, stored := client.PutObject(ctx, &s3.PutObjectInput{Bucket: bucket, Key: key, Body: bytes.NewReader(body),
			SSECustomerAlgorithm: &aes, SSECustomerKey: &secret, SSECustomerKeyMD5: &sum})
		_, keyless := client.GetObject(ctx, &s3.GetObjectInput{Bucket: bucket, Key: key})
		copied, err := client.CopyObject(ctx, &s3.CopyObjectInput{Bucket: bucket, Key: aws.String("copy"), CopySource: aws.String(check.Bucket + "/own"),
			CopySourceSSECustomerAlgorithm: &aes, CopySourceSSECustomerKey: &secret, CopySourceSSECustomerKeyMD5: &sum})
		if err := check.First(stored, code("get without the key", keyless, "InvalidRequest"), err); err != nil {
			return err
		}
		return check.First(check.Equal("encryption", copied.ServerSideEncryption, types.ServerSideEncryptionAes256), read(client, "copy", body))
	})
}

//! Requests to the SQS front end, as JSON and as forms.

use super::Mark;

pub(super) fn requests() -> Vec<Vec<u8>> {
    let json = r#"{"MessageBody":"a\u00e4","MessageGroupId":"g","MessageAttributes":{"n":{"DataType":"Binary","BinaryValue":"AP8="}}}"#;
    let form = "MessageBody=a%C3%A4&MessageAttribute.1.Name=n&MessageAttribute.1.Value.DataType=Number\
                &MessageAttribute.1.Value.StringValue=1&AttributeName.2=All&Tag.Key=k";
    let published = "Message=a&Subject=s&MessageAttributes.entry.1.Name=n\
                     &MessageAttributes.entry.1.Value.DataType=String\
                     &MessageAttributes.entry.1.Value.StringValue=v";
    let filter = r#"{"a.b":{"c":[1,{"numeric":[">",0,"<",2]},{"cidr":"::1/9"}]},"$or":[{"d":[{"wildcard":"x*y"}]},{"e":[{"anything-but":{"prefix":"p"}}]}]}"#;
    vec![json.into(), form.into(), published.into(), filter.into()]
}

pub(super) fn request(input: &[u8]) -> u64 {
    let mut mark = Mark::new();
    mark.note(swarmmq_sqs::read_untrusted(input));
    mark.done()
}

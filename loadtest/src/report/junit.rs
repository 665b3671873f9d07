//! A report as JUnit XML, for the test results of a pipeline.

use std::io;

use quick_xml::Writer;
use quick_xml::events::{BytesDecl, BytesText, Event};

use super::Report;
use crate::format::printable;

/// The results of a run, as tests.
#[derive(Debug, Default)]
pub(crate) struct TestSuite {
    /// It stays the same from run to run, so that a pipeline can follow each test.
    pub(super) name: String,
    pub(super) seconds: f64,
    pub(super) cases: Vec<TestCase>,
}

#[derive(Debug)]
pub(super) struct TestCase {
    pub(super) name: String,
    pub(super) result: TestResult,
    /// The lines that explain the result. The first is the message of a failed or skipped test.
    pub(super) lines: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TestResult {
    Passed,
    Failed,
    Skipped,
}

impl TestSuite {
    /// The suite of a run that could not begin.
    pub(super) fn of_failure(error: &str) -> Self {
        let lines = error.lines().map(str::to_owned).collect();
        let verdict = TestCase { name: "verdict".into(), result: TestResult::Failed, lines };
        Self { name: "loadtest".into(), seconds: 0.0, cases: vec![verdict] }
    }
}

type Xml = Writer<Vec<u8>>;

pub(super) fn document(report: &Report) -> String {
    let mut xml = Writer::new_with_indent(Vec::new(), b' ', 2);
    write_suite(&mut xml, &report.tests).expect("writing to memory cannot fail");
    String::from_utf8_lossy_owned(xml.into_inner()) + "\n"
}

fn write_suite(xml: &mut Xml, suite: &TestSuite) -> io::Result<()> {
    let name = printable(&suite.name);
    let count = |result| suite.cases.iter().filter(|case| case.result == result).count();
    let attributes = [
        ("name", name.clone()),
        ("tests", suite.cases.len().to_string()),
        ("failures", count(TestResult::Failed).to_string()),
        ("errors", "0".into()),
        ("skipped", count(TestResult::Skipped).to_string()),
        ("time", format!("{:.3}", suite.seconds)),
    ];
    let attributes = attributes.iter().map(|(key, value)| (*key, value.as_str()));
    let write_cases =
        |xml: &mut Xml| suite.cases.iter().try_for_each(|case| write_case(xml, &name, case));
    xml.write_event(Event::Decl(BytesDecl::new("1.0", Some("UTF-8"), None)))?;
    xml.create_element("testsuites").write_inner_content(|xml| {
        let element = xml.create_element("testsuite").with_attributes(attributes);
        element.write_inner_content(write_cases).map(drop)
    })?;
    Ok(())
}

fn write_case(xml: &mut Xml, suite: &str, case: &TestCase) -> io::Result<()> {
    let name = printable(&case.name);
    let lines = Vec::from_iter(case.lines.iter().map(|line| printable(line)));
    let message = ("message", lines.first().map_or("", String::as_str));
    let write_result = |xml: &mut Xml| {
        let element = match case.result {
            TestResult::Passed => xml.create_element("system-out"),
            TestResult::Failed => xml.create_element("failure").with_attribute(message),
            TestResult::Skipped => xml.create_element("skipped").with_attribute(message),
        };
        element.write_text_content(BytesText::new(&lines.join("\n"))).map(drop)
    };
    let attributes = [("classname", suite), ("name", name.as_str())];
    xml.create_element("testcase").with_attributes(attributes).write_inner_content(write_result)?;
    Ok(())
}
